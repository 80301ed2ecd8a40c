"""Measures speed, traffic and false positives of failure detection in simulated clusters."""
