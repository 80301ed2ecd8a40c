"""The wire protocol: `messages`, `peer_messages`, `component_messages`, `commands`, `codec` and `limits`.

See `docs/reference/protocol.md`.
"""
