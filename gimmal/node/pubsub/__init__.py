"""The node side of pub/sub: a channel's leader sends each message to the subscribers, and logs nothing. No I/O.

`docs/internals/channels.md` describes the protocol, and gives the reasons for its rules.
"""
