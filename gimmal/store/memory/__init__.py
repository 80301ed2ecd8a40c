"""Memory accounting for `max_memory`: what the replicas of a node use, and how much a write may add."""
