"""From the arguments of calls on collections to commands, and from their results to Python values."""
