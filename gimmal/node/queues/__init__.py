"""The leader's side of message queues: dispatch to consumers, leases, lost consumers and schedules. No I/O.

`docs/internals/decisions-data.md#queues-and-jobs` gives the reasons for their design.
"""
