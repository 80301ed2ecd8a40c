"""The sockets of a node: connections, their limits, authentication and authorization."""
