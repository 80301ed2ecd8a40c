"""The memory of all replicas on a node, and what writes may add to it."""
