"""Replication of partitions: a leader appends writes to a log, and followers copy the log.

Begin with `replica`, which has the log and the state of one partition, and `replica_manager`, which connects all
replicas of a node to the network and the disk. `in_sync` decides which followers a commit waits for, and `parameters`
has the timeouts.

`docs/internals/replication.md` describes the protocol, and `docs/internals/restarts.md` its rules for
restarts. `docs/reference/glossary.md` explains terms such as epoch, incarnation, ISR and turn.
"""
