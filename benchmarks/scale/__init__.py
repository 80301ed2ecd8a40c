"""Measures writes in clusters of different sizes, and a cluster that changes under load."""
