"""Key files of clusters and clients, the permissions of clients, and the escaping of untrusted text.

Nodes, clients and the command line share this package.
"""
