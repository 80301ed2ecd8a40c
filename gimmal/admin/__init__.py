"""The client side of cluster administration: status and diagnosis, comparison of replicas, balance and load.

These modules compute, and `gimmal.cli` prints.
"""
