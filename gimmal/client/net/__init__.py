"""The sockets of both clients."""
