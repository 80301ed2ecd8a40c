"""The data directory: the write-ahead log of the replicas, and the journal of the meta group.

`docs/explanation/durability.md` describes what is stored when, and
`docs/explanation/decisions.md#replication-and-storage` gives the reasons.
"""
