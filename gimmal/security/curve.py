"""The socket options of encrypted and authenticated connections: CURVE, and ZAP on the side of nodes.

libzmq accepts every key if a listening socket has no ZAP domain, or does not enforce it. So a node sets both options on
all of its sockets.
"""

from typing import Final

import zmq

from gimmal.security.key_pairs import ClientKey, ClusterKey

CLIENTS: Final = b"clients"
SUBSCRIBERS: Final = b"subscribers"
NODES: Final = b"nodes"
"""The ZAP domains: one for each listening socket of a node."""


def listening_options(key: ClusterKey, domain: bytes) -> dict[zmq.SocketOption, int | bytes]:
    """Return the options of a socket on which a node listens."""
    return {
        zmq.CURVE_SERVER: 1,
        zmq.CURVE_SECRETKEY: key.served.secret,
        zmq.ZAP_DOMAIN: domain,
        zmq.ZAP_ENFORCE_DOMAIN: 1,
    }


def connecting_options(key: ClientKey, attempt: int = 0) -> dict[zmq.SocketOption, int | bytes]:
    """Return the options of a socket that connects to a node. Each attempt uses the next public key of the cluster."""
    return {
        zmq.CURVE_SERVERKEY: key.cluster[attempt % len(key.cluster)],
        zmq.CURVE_PUBLICKEY: key.pair.public,
        zmq.CURVE_SECRETKEY: key.pair.secret,
    }
