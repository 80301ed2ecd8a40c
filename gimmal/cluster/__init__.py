"""Cluster management: membership, consensus, bootstrap and the cluster table. Clients import only `table`.

`docs/explanation/failures.md` describes how a cluster handles failures, and `docs/internals/meta-group.md` gives the
reasons for its rules.
"""
