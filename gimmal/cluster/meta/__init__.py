"""The meta group: a small Raft group that decides which nodes are members and which replicas lead, like Kafka's KRaft.

- `commands` and `partition_commands`: the commands with their handlers. They change the `state`, from which the cluster
  table is made, and follow the rules for partitions in `rows`.
- `group`: connects the state machine to Raft.
- `autopilot`: proposes commands on the leader, with `fencing`, `voters` and `balance`; `lease_grants` grants leases.
- `client`: how each node sends heartbeats and requests to the leader.
"""
