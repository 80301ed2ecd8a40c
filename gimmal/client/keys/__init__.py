"""Client features that are built on plain keys: watches, cached reads and cached functions. No I/O."""
