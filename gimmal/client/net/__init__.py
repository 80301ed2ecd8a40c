"""The network layer of the clients for threads and asyncio: sockets, name resolution, flow control and keepalives."""
