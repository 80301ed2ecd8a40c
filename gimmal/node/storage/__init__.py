"""The data directory: the write-ahead log of the replicas, and the journal of the meta group."""
