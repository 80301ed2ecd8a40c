"""Opens the sockets on which a node listens.

With credentials, the links for entries get an I/O thread of their own, because libzmq encrypts each message in one
piece, and a large value once for each follower. All listening sockets share the other thread. With one each, a flood of
connections would outrun the event loop, which has to close them: `docs/internals/decisions.md#slow-handshakes`.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, TypeAlias, TypeVar

import zmq

from gimmal.errors import ConfigError
from gimmal.node.config import NodeConfig
from gimmal.node.net.authenticator import AccessControl, Authenticator
from gimmal.node.net.sockets import BoundSocket, ClientSocket, KeyedClientSocket, SubscriberSocket
from gimmal.node.setting_parsers import is_loopback
from gimmal.security.curve import CLIENTS, NODES, SUBSCRIBERS, listening_options
from gimmal.system.endpoints import NO_ADDRESS, bindable, look_up, numeric

_WAITING_MAX: Final = 16_384
"""Frames in the queue of one subscriber. A window has far fewer, so only a flood of refusals reaches this."""

logger = logging.getLogger("gimmal.node")

_Socket = TypeVar("_Socket", bound=BoundSocket)
_Context: TypeAlias = zmq.Context[zmq.Socket[bytes]]

# The I/O threads, as the bits of `zmq.AFFINITY`.
_SHARED_THREAD: Final = 0b01
THREAD_FOR_BULK: Final = 0b10


class Listeners(NamedTuple):
    """The sockets for clients, for other nodes and for subscribers. With keys, there is an authenticator."""

    clients: ClientSocket
    nodes: ClientSocket
    subscribers: SubscriberSocket
    authenticator: Authenticator | None = None


def _resolved(address: str) -> str:
    """Return an address with a numeric host: libzmq binds no host name. It does bind names of interfaces."""
    if numeric(address) is not None:
        return address
    try:
        endpoints = look_up(address)
    except NO_ADDRESS:
        return address
    if is_loopback(address):  # a node without a key relies on it, whatever the name server says
        endpoints = [one for one in endpoints if is_loopback(str(one))]
    best = str(min(endpoints, key=lambda one: (is_loopback(str(one)), one.family), default=address))
    if is_loopback(best) and not is_loopback(address):  # Debian has such a line for the host in /etc/hosts
        logger.warning("listen address: %s is %s here, which other machines cannot reach", address, best)
    return best


def open_listeners(context: _Context, config: NodeConfig, access: AccessControl | None) -> Listeners:
    """Listen on the addresses of a node. The context must not have had a socket yet, because that starts its threads.

    Raises:
        ConfigError: the node cannot listen on one of them. The context has ended.
    """

    def listen(setting: str, bind: Callable[[_Context, str], _Socket]) -> _Socket:
        address = getattr(config, setting)
        try:
            return bind(context, _resolved(bindable(address)))
        except zmq.ZMQError as error:
            context.destroy(linger=0)
            raise ConfigError(
                f"node {config.name} cannot listen on {address}: {error.strerror}. "
                f"{'Stop the process that uses the address, or set' if error.errno == zmq.EADDRINUSE else 'Set'} "
                f"another address with --{setting} or --listen"
            ) from None

    if access is None:
        return Listeners(
            listen("client", ClientSocket),
            listen("peer", ClientSocket),
            listen("pubsub", partial(SubscriberSocket, waiting_max=_WAITING_MAX)),
        )
    context.set(zmq.IO_THREADS, 2)
    context.setsockopt(zmq.AFFINITY, _SHARED_THREAD)  # the default of all sockets, also of the first link to a node
    # Bound first: nothing may connect before it can reply.
    authenticator = Authenticator(context, access.admits)
    options = partial(listening_options, access.key)
    return Listeners(
        listen("client", partial(KeyedClientSocket, keys=options(CLIENTS))),
        listen("peer", partial(ClientSocket, keys=options(NODES))),
        listen("pubsub", partial(SubscriberSocket, waiting_max=_WAITING_MAX, keys=options(SUBSCRIBERS))),
        authenticator,
    )
