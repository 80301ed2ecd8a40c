"""The node side of pub/sub: a channel's leader sends each message to the subscribers, and logs nothing. No I/O."""
