"""Queues on their leader: waiting consumers, leases of messages, liveness of consumers. No I/O."""
