"""Simulated subscriptions: each client runs a real `Subscriber` and each node real `Routes`, with simulated sockets.

XSUB and XPUB behave as in libzmq. An XSUB repeats its subscriptions on each new connection, sorted. An XPUB reports
each subscription to a topic and the end of the last one, and sends each message to all subscribers of a prefix of its
topic. Each connection buffers a few messages; if it is full, later ones are dropped until half of them are read.

Connections behave as in `tests/sim/cluster/client.py`, but the two ends detect a failure independently: the client
later or never, so that its own timeout must help, and the node often only after the client has reconnected.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Final

from gimmal.client.core.calls import Call
from gimmal.client.pubsub.sequence_check import MessageSink
from gimmal.client.pubsub.subscriber import Action, Subscriber, SubscriptionState
from gimmal.node.pubsub.outboxes import Delivery
from gimmal.node.pubsub.routes import NO_CONNECTION, Routes
from gimmal.wire import topics
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import Message, SubscribeReply
from tests.harness.cluster.channel_wire import send_on_xsub
from tests.sim.cluster.host import NEVER, Host

if TYPE_CHECKING:
    from tests.sim.cluster.client import ClientMachine, Clients
    from tests.sim.cluster.world import World

BUFFER_MAX: Final = 5
_RECONNECT_AFTER_S: Final = (0.1, 1.0)
_CLIENT_DETECTS_WITHIN_S: Final = (0.02, 0.5, 2.0, NEVER)
_NODE_DETECTS_WITHIN_S: Final = (0.02, 2.0, 12.0)
_REFRESH_WITHIN_S: Final = 0.05
_REFRESH_EVERY_S: Final = 1.0
_REFRESH_TIMEOUT_S: Final = 5.0


@dataclass(slots=True, eq=False)
class Pipe:
    """The connection of a socket to one process of a node. `topics` are the subscriptions that the node knows."""

    reader: "Reader"
    address: str
    host: Host
    generation: int
    descriptor: int
    topics: tuple[bytes, ...] = ()
    pending_events: list[list[bytes] | None] = field(default_factory=list)
    is_ready: bool = False
    is_broken: bool = False
    is_full: bool = False
    buffered: int = 0
    to_node_at: float = 0.0
    to_client_at: float = 0.0


@dataclass(slots=True, eq=False)
class Socket:
    """An XSUB socket: its subscriptions, and its connection if there is one."""

    wanted: Counter[bytes] = field(default_factory=Counter)
    pipe: Pipe | None = None


@dataclass(slots=True, eq=False)
class Reader:
    """The subscriptions of one client. It reads no messages before `reads_after`."""

    machine: "ClientMachine"
    subscriber: Subscriber
    on_confirmed: Callable[[SubscriptionState], None]
    sockets: dict[str, Socket] = field(default_factory=dict)
    reads_after: float = 0.0
    next_refresh_at: float = 0.0
    armed_at: float = NEVER

    def adopt_table(self) -> None:
        """Give the subscriber the present table of its client."""
        table = self.machine.core.table
        if table is not None and table is not self.subscriber.table:
            self.subscriber.adopt(table)


class Subscribers:
    """The subscriptions of all clients. `on_publication` receives all messages that nodes publish."""

    def __init__(self, world: "World", clients: "Clients", seed: int) -> None:
        self.buffer_max = BUFFER_MAX
        self._world = world
        self._clients = clients
        self._counts = world.counts
        self._seed = seed
        self._rng = Random(f"subscribers {seed}")
        self._pipes: dict[Host, list[Pipe]] = {}
        self._routes: dict[Host, Routes] = {}
        self.on_event: Callable[[Host, bytes], None] = lambda host, event: None
        self.on_publication: Callable[[Host, bytes, Message], None] = lambda host, topic, message: None

    def add(self, machine: "ClientMachine", on_confirmed: Callable[[SubscriptionState], None]) -> Reader:
        """Create the subscriber of a client that has a table."""
        core = machine.core
        assert core.table is not None
        rng = Random(f"tokens {self._seed} {machine.name}")
        subscriber = Subscriber(core.table, core.network, rng, self._world.now)
        return Reader(machine, subscriber, on_confirmed)

    def listen(self, reader: Reader, topic: bytes, inbox: MessageSink) -> SubscriptionState:
        """Subscribe a client to a topic."""
        reader.adopt_table()
        state = reader.subscriber.listen(topic, inbox, self._world.now)
        self._process_output(reader)
        return state

    def end(self, reader: Reader, state: SubscriptionState) -> None:
        """End a subscription of a client."""
        reader.subscriber.end(state)
        self._process_output(reader)

    # -- a client's turn ------------------------------------------------------------------------------------------

    def _process_output(self, reader: Reader) -> None:
        for action, link, frames in reader.subscriber.take_actions():
            address = link.address
            if action is Action.CONNECT:
                assert address not in reader.sockets, "the socket is connected already"
                socket = reader.sockets[address] = Socket()
                self._connect(reader, address, socket)
            elif action is Action.DISCONNECT:
                self._close(reader.sockets.pop(address).pipe)
            else:
                socket = reader.sockets[address]
                events = [frame for frame in frames if send_on_xsub(socket.wanted, frame)]
                if socket.pipe is not None and socket.pipe.is_ready:
                    self._send_events(socket.pipe, events)
        self._arm(reader)

    def _arm(self, reader: Reader) -> None:
        at = reader.subscriber.next_deadline()
        if reader.subscriber.needs_table_refresh:
            at = min(at, self._world.now + _REFRESH_WITHIN_S)
        if at < reader.armed_at:
            reader.armed_at = at
            self._world.plan(at, lambda: self._tick(reader, at))

    def _tick(self, reader: Reader, armed_at: float) -> None:
        if reader.armed_at != armed_at:
            return
        reader.armed_at = NEVER
        now, subscriber = self._world.now, reader.subscriber
        reader.adopt_table()
        if subscriber.needs_table_refresh and now >= reader.next_refresh_at:
            reader.next_refresh_at = now + _REFRESH_EVERY_S
            call = Call.for_table_refresh()
            call.waiter = lambda call, now: None
            self._clients.start(reader.machine, [call], _REFRESH_TIMEOUT_S)
        subscriber.tick(now)
        self._process_output(reader)

    # -- connections ----------------------------------------------------------------------------------------------

    def _connect(self, reader: Reader, address: str, socket: Socket) -> None:
        if reader.sockets.get(address) is not socket:
            return
        client_address = address.replace(":7702", ":7700")
        host = self._world.host_by_client_address(client_address)
        if (
            host is None
            or host.client_address != client_address
            or not host.is_up
            or self._clients.is_cut(reader.machine, host)
        ):
            self._world.plan_in(self._rng.uniform(*_RECONNECT_AFTER_S), lambda: self._connect(reader, address, socket))
            return
        pipe = socket.pipe = Pipe(reader, address, host, host.generation, self._counts["subscriber_connections"])
        self._pipes.setdefault(host, []).append(pipe)
        self._counts["subscriber_connections"] += 1
        self._world.plan_in(2 * self._world.network.delay_s(), lambda: self._on_ready(pipe, socket))

    def _on_ready(self, pipe: Pipe, socket: Socket) -> None:
        if socket.pipe is pipe and not pipe.is_broken:
            pipe.is_ready = True
            self._send_events(pipe, [b"\1" + topic for topic in sorted(socket.wanted)])

    def _break(self, pipe: Pipe, *, is_closed: bool = False) -> None:
        """Break a connection. Both ends detect that later; the client at once if an exiting node has closed it."""
        if pipe.is_broken:
            return
        pipe.is_broken = True
        self._counts["subscriber_connections_broken"] += 1
        rng = self._rng
        within_s = _CLIENT_DETECTS_WITHIN_S[0] if is_closed else rng.choice(_CLIENT_DETECTS_WITHIN_S)
        if within_s < NEVER:
            self._world.plan_in(rng.uniform(0.0, within_s), lambda: self._on_connection_lost(pipe))
        self._world.plan_in(rng.uniform(0.0, rng.choice(_NODE_DETECTS_WITHIN_S)), lambda: self._on_events(pipe, None))

    def _on_connection_lost(self, pipe: Pipe) -> None:
        socket = pipe.reader.sockets.get(pipe.address)
        if socket is not None and socket.pipe is pipe:
            socket.pipe = None
            self._connect(pipe.reader, pipe.address, socket)

    def _close(self, pipe: Pipe | None) -> None:
        """Close a connection from the client's side. The node sees that after all earlier events."""
        if pipe is None or pipe.is_broken:
            return
        arrival = self._clients.arrival(pipe.reader.machine, pipe.host.address)
        if arrival is None:
            self._break(pipe)
            return
        pipe.is_broken = True
        self._world.plan(max(arrival, pipe.to_node_at), lambda: self._on_events(pipe, None))

    def on_crash(self, host: Host) -> None:
        """Break all connections to a process that has crashed."""
        self._routes.pop(host, None)
        for pipe in self._pipes.pop(host, ()):
            self._break(pipe, is_closed=host.is_exiting and not self._clients.is_cut(pipe.reader.machine, host))

    # -- subscriptions at a node ----------------------------------------------------------------------------------

    def _send_events(self, pipe: Pipe, events: list[bytes]) -> None:
        if pipe.is_broken:
            return
        arrival = self._clients.arrival(pipe.reader.machine, pipe.host.address)
        if arrival is None:
            self._break(pipe)
            return
        pipe.to_node_at = max(arrival, pipe.to_node_at)
        self._world.plan(pipe.to_node_at, lambda: self._on_events(pipe, events))

    def _on_events(self, pipe: Pipe, events: list[bytes] | None) -> None:
        """Handle subscription events or the end of a connection (None), when the node's process is not stopped."""
        pipe.pending_events.append(events)
        self._process_events(pipe)

    def _process_events(self, pipe: Pipe) -> None:
        host = pipe.host
        if host.generation == pipe.generation and self._world.now < host.stopped_until:
            self._world.plan(host.stopped_until, lambda: self._process_events(pipe))
            return
        pending_events, pipe.pending_events = pipe.pending_events, []
        for events in pending_events:
            if host.generation != pipe.generation or not host.is_up or pipe not in self._pipes[host]:
                return
            if events is None:
                self._update_topics(pipe, [b"\0" + topic for topic in pipe.topics], NO_CONNECTION)
                self._pipes[host].remove(pipe)
            elif not pipe.is_broken:
                self._update_topics(pipe, events, pipe.descriptor)

    def _update_topics(self, pipe: Pipe, frames: list[bytes], descriptor: int) -> None:
        """Pass the frames that an XPUB would report to the routes of the node."""
        host, core = pipe.host, pipe.host.core
        assert core is not None
        if host not in self._routes:
            self._routes[host] = Routes(core.name, core.data.header)
        routes = self._routes[host]
        for frame in frames:
            kind, topic = frame[:1], frame[1:]
            if kind == topics.SUBSCRIBED and topic not in pipe.topics:
                pipe.topics += (topic,)
            elif kind == topics.UNSUBSCRIBED:
                pipe.topics = tuple(other for other in pipe.topics if other != topic)
                if any(topic in other.topics for other in self._pipes[host]):
                    continue
            assert routes.on_direct(frame, descriptor), "the frame is malformed"
        while events := routes.take_events():
            for event in events:
                self.on_event(host, event)
                core.data.on_subscription(event)
        self._fan_out(host, routes.take_replies(), self._world.now)
        self._world.poke(host)

    # -- publications ---------------------------------------------------------------------------------------------

    def on_publications(self, host: Host, publications: list[tuple[bytes, Message]], at: float) -> None:
        """Send the messages that a node publishes."""
        for topic, message in publications:
            self.on_publication(host, topic, message)
        if (routes := self._routes.get(host)) is not None:
            routes.publish(publications)
            while deliveries := list(routes.take_deliveries()):
                self._fan_out(host, deliveries, at)

    def _fan_out(self, host: Host, deliveries: list[Delivery], at: float) -> None:
        for topic, message, links in deliveries:
            for link in links:
                for pipe in list(self._pipes[host]):
                    if (link.name + topic).startswith(pipe.topics) and not pipe.is_broken:
                        self._send(pipe, topic, message, at)

    def _send(self, pipe: Pipe, topic: bytes, message: Message, at: float) -> None:
        if pipe.is_full or pipe.buffered >= self.buffer_max:
            pipe.is_full = True
            self._counts["publications_dropped"] += 1
            return
        reader = pipe.reader
        arrival = self._clients.arrival(pipe.host, reader.machine.address, at)
        if arrival is None:
            self._break(pipe)
            return
        pipe.buffered += 1
        pipe.to_client_at = max(arrival, pipe.to_client_at, reader.reads_after)
        if self._world.network.conditions.uses_codec:
            message = decode(encode(message))
        self._world.plan(pipe.to_client_at, lambda: self._deliver(pipe, topic, message))

    def _deliver(self, pipe: Pipe, topic: bytes, message: Message) -> None:
        pipe.buffered -= 1
        pipe.is_full = pipe.is_full and 2 * pipe.buffered > self.buffer_max
        reader, world = pipe.reader, self._world
        socket = reader.sockets.get(pipe.address)
        if pipe.is_broken or socket is None or socket.pipe is not pipe:
            return
        if world.trace is not None:
            world.trace.delivered(world.now, pipe.host, reader.machine, message)
        confirmed = reader.subscriber.receive(pipe.address, topic, message, world.now)
        if confirmed is not None:
            reader.on_confirmed(confirmed)
        if type(message) is SubscribeReply or (topic == topics.HEARTBEAT and reader.subscriber.needs_table_refresh):
            self._process_output(reader)
