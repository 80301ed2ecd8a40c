"""The sockets of a node: connections, their limits, authentication and authorization.

`docs/explanation/decisions.md#the-network` gives the reasons for their design.
"""
