"""The data directory: the write-ahead log of the replicas, and the journal of the meta group.

`docs/explanation/durability.md` describes what is stored when, and
`docs/internals/decisions-cluster.md#replication-and-storage` gives the reasons.
"""
