"""The table of the README: gimmal from source, gimmal compiled, and one other system for each workload."""
