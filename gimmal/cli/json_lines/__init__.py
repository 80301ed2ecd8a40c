"""`gimmal export` and `gimmal import`. `commands` declares them, and the other modules read and write the lines."""
