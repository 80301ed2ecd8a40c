"""The network layer of the clients for threads and asyncio: sockets, name resolution, flow control and keepalives.

Begin with `transport`. `gimmal.client.parameters` has the timing. `docs/explanation/client.md#connections` describes
the design, and gives the reasons for it.
"""
