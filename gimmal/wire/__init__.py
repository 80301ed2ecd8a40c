"""The wire protocol of clients and nodes: the definitions of messages and commands, their encoding and their limits.

See `docs/reference/protocol.md`.
"""
