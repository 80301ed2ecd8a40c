"""The wire protocol of clients and nodes: the definitions of messages and commands, their encoding and their limits.

`docs/reference/protocol.md` describes the protocol, and `docs/internals/decisions.md#the-network` gives the reasons
for its design.
"""
