"""The client side of hashes, sets, sorted sets and lists: builds their commands, and decodes the results."""
