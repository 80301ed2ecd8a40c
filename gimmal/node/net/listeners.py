"""Opens the sockets on which a node listens."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeAlias, TypeVar

import zmq

from gimmal.errors import ConfigError
from gimmal.node.config import NodeConfig
from gimmal.node.net.authenticator import AccessControl, Authenticator
from gimmal.node.net.sockets import (
    BoundSocket,
    ClientSocket,
    KeyedClientSocket,
    KeyedSubscriberSocket,
    SubscriberSocket,
)
from gimmal.security.curve import CLIENTS, NODES, SUBSCRIBERS, listening_options
from gimmal.wire import limits

_Socket = TypeVar("_Socket", bound=BoundSocket)
_Context: TypeAlias = zmq.Context[zmq.Socket[bytes]]


class Listeners(NamedTuple):
    """The sockets for clients, for other nodes and for subscribers. With keys, there is an authenticator."""

    clients: ClientSocket
    nodes: ClientSocket
    subscribers: SubscriberSocket
    authenticator: Authenticator | None = None


def open_listeners(context: _Context, config: NodeConfig, access: AccessControl | None) -> Listeners:
    """Listen on the addresses of a node.

    Raises:
        ConfigError: the node cannot listen on one of them. The context has ended.
    """
    waiting_max = max(1, config.subscriber_backlog // limits.PUBLICATION_BYTES_MAX)

    def listen(setting: str, bind: Callable[[_Context, str], _Socket]) -> _Socket:
        address = getattr(config, setting)
        try:
            return bind(context, address)
        except zmq.ZMQError as error:
            context.destroy(linger=0)
            raise ConfigError(
                f"node {config.name} cannot listen on {address}: {error.strerror}. "
                f"{'Stop the process that uses the address, or set' if error.errno == zmq.EADDRINUSE else 'Set'} "
                f"another address with --{setting}"
            ) from None

    if access is None:
        return Listeners(
            listen("client", ClientSocket),
            listen("peer", ClientSocket),
            listen("pubsub", partial(SubscriberSocket, waiting_max=waiting_max)),
        )
    # Bound first: nothing may connect before it can reply.
    authenticator = Authenticator(context, access.admits)
    options = partial(listening_options, access.key)
    return Listeners(
        listen("client", partial(KeyedClientSocket, keys=options(CLIENTS))),
        listen("peer", partial(ClientSocket, keys=options(NODES))),
        listen("pubsub", partial(KeyedSubscriberSocket, waiting_max=waiting_max, keys=options(SUBSCRIBERS))),
        authenticator,
    )
