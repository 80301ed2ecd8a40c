"""The client side of cluster administration: node status, comparison of replicas, balance and load."""
