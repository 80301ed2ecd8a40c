"""The client side of message queues, with one module for each operation. `Queue` and `AsyncQueue` are built on it."""
