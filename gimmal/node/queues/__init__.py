"""The leader's side of message queues: dispatch to consumers, leases, lost consumers and schedules. No I/O."""
