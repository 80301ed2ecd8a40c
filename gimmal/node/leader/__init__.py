"""The framework for the components of a partition leader, such as expiry and queues: interface, state and timers."""
