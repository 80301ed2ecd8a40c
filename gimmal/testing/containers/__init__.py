"""A cluster of Docker containers for tests: `cluster` runs the nodes, and `network_faults` cuts their links."""
