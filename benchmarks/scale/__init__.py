"""Measures the cost of operations in clusters of different sizes, and a cluster that changes under load."""
