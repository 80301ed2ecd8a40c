"""The data plane: executes the operations of clients on the replicas of a node. No I/O.

Begin with `handler`, which executes one operation, and `plane`, which connects the handler to clients and replication.
Most other modules are *components* of a leader, such as expiry and eviction, which `components` lists.

`docs/internals/decisions-data.md#keys` gives the reasons for the rules on keys and memory, and
`docs/explanation/background-work.md` explains how long tasks are divided into small steps.
"""
