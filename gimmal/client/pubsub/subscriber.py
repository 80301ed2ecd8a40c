"""The subscriptions of one client, without I/O: decides which sockets there are, and what each subscribes to.

Inputs are the cluster table, messages and the time; outputs are `SocketAction`s. A subscription is *confirmed* when the
leaders of all its partitions have replied: from then on it misses no message without a `Gap`. An unconfirmed
subscription asks again, with a new token. A node that is silent for 5 s gets a new connection.

A `SequenceCheck` checks the messages of one topic. Protocol: `docs/explanation/channels.md`.
"""

import math
from collections import Counter
from collections.abc import Iterable
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from gimmal.client.arguments import name_text
from gimmal.client.pubsub.sequence_check import MessageSink, SequenceCheck
from gimmal.cluster.table import ALIVE, SHARED_INCARNATION, Table
from gimmal.errors import GimmalError, NoRoute, Overloaded, PermissionDenied
from gimmal.hashing import SLOTS, key_slot
from gimmal.timing.backoff import backoff_s
from gimmal.wire import topics
from gimmal.wire.messages import ErrorCode, ErrorReply, Message, Publication

if TYPE_CHECKING:
    from random import Random

RETRY_S: Final = 0.5
RETRY_MAX_S: Final = 4.0
SILENT_S: Final = 5.0
"""A node sends a heartbeat every second to its subscribers."""

LATE_S: Final = 2.0
"""How long messages of a previous leader may be in flight after the next one has announced itself."""

_CHECK_EVERY_S: Final = 1.0


class Action(Enum):
    """What to do with the socket to a node."""

    CONNECT = auto()
    DISCONNECT = auto()
    SUBSCRIBE = auto()
    UNSUBSCRIBE = auto()


class SocketAction(NamedTuple):
    """An action on the socket to an address, with the topic to subscribe to or unsubscribe from."""

    action: Action
    address: str
    topic: bytes = b""


class SubscriptionState:
    """One subscription. `unconfirmed` has the partitions whose leaders have not replied; `error` ends it."""

    __slots__ = ("attempts", "error", "inbox", "retry_at", "token", "topic", "unconfirmed")

    def __init__(self, topic: bytes, inbox: MessageSink, unconfirmed: set[int]) -> None:
        self.topic = topic
        self.inbox = inbox
        self.unconfirmed = unconfirmed
        self.token = b""
        self.retry_at = 0.0
        self.attempts = 0
        self.error: GimmalError | None = None

    def raise_error(self) -> None:
        """Raise the error that has ended the subscription, if there is one, and only once."""
        error, self.error = self.error, None
        if error is not None:
            raise error

    @property
    def is_confirmed(self) -> bool:
        """Whether every message that is published from now on arrives, or is reported as a gap."""
        return not self.unconfirmed


class Subscriber:
    """All subscriptions of one client. Times are monotonic seconds."""

    def __init__(self, table: Table, network: str, rng: "Random", now: float) -> None:
        self.table = table
        self._network = network
        self._rng = rng
        self._now = now
        self._checks: dict[bytes, SequenceCheck] = {}  # by topic
        self._subscription_by_token: dict[bytes, SubscriptionState] = {}  # by token
        self._unconfirmed: dict[SubscriptionState, None] = {}
        self._waiting: dict[SequenceCheck, float] = {}  # since when each waits for messages of a previous leader
        self._leaving: dict[bytes, float] = {}  # topics with addresses of removed replicas: the last removal
        self._addresses: dict[bytes, tuple[str, ...]] = {}  # by topic
        self._nodes: dict[int | None, tuple[str, ...]] = {}  # by partition (None: all nodes), filled on demand
        self._links: dict[str, float] = {}  # time of the last message or connection, by address
        self._uses: Counter[str] = Counter()  # number of topics, by address
        self._actions: list[SocketAction] = []
        self._newest_version = table.version
        self._is_cluster_replaced = False  # a node belongs to another cluster now
        self._check_at = math.inf

    # -- subscriptions --------------------------------------------------------------------------------------------

    def listen(self, topic: bytes, inbox: MessageSink, now: float) -> SubscriptionState:
        """Subscribe an inbox to the topic of a channel or pattern."""
        self._now = now
        partition = self._partition_of(topic)
        partitions = set(range(len(self.table.partitions))) if partition is None else {partition}
        subscription = SubscriptionState(topic, inbox, partitions)
        check = self._checks.get(topic)
        if check is None:
            check = self._checks[topic] = SequenceCheck()
            self._subscribe(topic, self._nodes_for(topic))
        check.inboxes[inbox] = None
        self._unconfirmed[subscription] = None
        self._request_confirmation(subscription)
        return subscription

    def end(self, subscription: SubscriptionState) -> None:
        """End a subscription."""
        check = self._checks.get(subscription.topic)
        if check is None or subscription.inbox not in check.inboxes:
            return
        addresses = self._addresses[subscription.topic]
        self._unconfirmed.pop(subscription, None)
        self._forget_token(subscription)
        del check.inboxes[subscription.inbox]
        if not check.inboxes:
            del self._checks[subscription.topic], self._addresses[subscription.topic]
            self._leaving.pop(subscription.topic, None)
            self._waiting.pop(check, None)
            self._add_actions(Action.UNSUBSCRIBE, addresses, subscription.topic)
            self._release_nodes(addresses)

    def inboxes(self) -> list[MessageSink]:
        """Return the inboxes of all subscriptions."""
        return [inbox for check in self._checks.values() for inbox in check.inboxes]

    def _request_confirmation(self, subscription: SubscriptionState) -> None:
        """Ask the leaders for a confirmation, under a new token."""
        if subscription.token:
            self._forget_token(subscription)
        subscription.token = self._rng.randbytes(topics.TOKEN_BYTES)
        self._subscription_by_token[subscription.token] = subscription
        subscription.retry_at = self._now + backoff_s(subscription.attempts, RETRY_S, RETRY_MAX_S)
        subscription.attempts += 1
        receiver = topics.receiver_of(subscription.token, subscription.topic)
        self._add_actions(Action.SUBSCRIBE, self._addresses[subscription.topic], receiver)

    def _forget_token(self, subscription: SubscriptionState) -> None:
        del self._subscription_by_token[subscription.token]
        receiver = topics.receiver_of(subscription.token, subscription.topic)
        self._add_actions(Action.UNSUBSCRIBE, self._addresses[subscription.topic], receiver)

    # -- nodes ----------------------------------------------------------------------------------------------------

    def adopt(self, table: Table) -> None:
        """Use a newer table: subscribe at the nodes that have the replicas now.

        The last messages of nodes that have lost their replicas may be in flight. So their subscriptions end later.
        """
        is_new_cluster = table.cluster != self.table.cluster
        if is_new_cluster:
            self._newest_version, self._is_cluster_replaced = table.version, False
            for check in self._checks.values():
                check.on_new_cluster()
        before = {topic: self._nodes_for(topic) for topic in self._leaving}
        self.table = table
        self._nodes = {}
        wanted = {}
        for topic in self._checks:
            nodes = wanted[topic] = self._nodes_for(topic)
            removed = [address for address in self._addresses[topic] if address not in nodes]
            if removed and not is_new_cluster:
                if topic not in before or not {*before[topic]} <= {*nodes}:
                    self._leaving[topic] = self._now
                wanted[topic] = (*nodes, *removed)
        self._move(wanted)

    def _move(self, wanted: dict[bytes, tuple[str, ...]]) -> None:
        """Change the addresses at which topics are subscribed."""
        receivers: dict[bytes, list[bytes]] = {}
        for subscription in self._subscription_by_token.values() if wanted else ():
            receivers.setdefault(subscription.topic, []).append(
                topics.receiver_of(subscription.token, subscription.topic)
            )
        for topic, after in wanted.items():
            before = self._addresses[topic]
            if before == after:
                continue
            removed = [address for address in before if address not in after]
            self._subscribe(topic, after)
            for name in (topic, *receivers.get(topic, ())):
                self._add_actions(Action.UNSUBSCRIBE, removed, name)
                if name != topic:
                    self._add_actions(Action.SUBSCRIBE, [address for address in after if address not in before], name)
            self._release_nodes(removed)

    def client_address_of(self, address: str) -> str | None:
        """Return the client address of the node with a pub/sub address; None if the table has no such node."""
        rows = sorted(self.table.nodes, key=lambda row: row.status != ALIVE)
        found = (row.addresses(self._network) for row in rows)
        return next((one.client for one in found if one is not None and one.pubsub == address), None)

    def is_right_node(self, address: str, incarnation: int) -> bool:
        """Return whether an incarnation identifies the node that the table has at a pub/sub address."""
        found = (row.addresses(self._network) for row in self.table.nodes if row.incarnation == incarnation)
        return incarnation != SHARED_INCARNATION and any(one is not None and one.pubsub == address for one in found)

    def _partition_of(self, topic: bytes) -> int | None:
        """Return the partition of a channel; None for a pattern."""
        if topic[:1] == topics.PATTERN:
            return None
        return key_slot(topics.name_in(topic) or b"") // (SLOTS // len(self.table.partitions))

    def _nodes_for(self, topic: bytes) -> tuple[str, ...]:
        """Return the addresses of all nodes that publish a topic, or will if they become the leader."""
        partition = self._partition_of(topic)
        if partition in self._nodes:
            return self._nodes[partition]
        if partition is None:
            rows = [row for row in self.table.nodes if row.status == ALIVE]
        else:
            names = self.table.partitions[partition].assigned
            rows = [row for name in names if (row := self.table.node(name)) is not None]
        found = [row.addresses(self._network) for row in rows]
        nodes = tuple(dict.fromkeys(addresses.pubsub for addresses in found if addresses is not None))
        self._nodes[partition] = nodes
        return nodes

    def _subscribe(self, topic: bytes, addresses: tuple[str, ...]) -> None:
        before = self._addresses.get(topic, ())
        self._addresses[topic] = addresses
        added = [address for address in addresses if address not in before]
        for address in added:
            self._uses[address] += 1
            if address not in self._links:
                self._links[address] = self._now
                self._add_actions(Action.CONNECT, (address,))
                self._add_actions(Action.SUBSCRIBE, (address,), topics.HEARTBEAT)
        self._add_actions(Action.SUBSCRIBE, added, topic)
        self._check_at = min(self._check_at, self._now + RETRY_S)

    def _release_nodes(self, addresses: Iterable[str]) -> None:
        """Remove one use of each node; disconnect from nodes without a use."""
        for address in addresses:
            self._uses[address] -= 1
            if not self._uses[address]:
                del self._uses[address], self._links[address]
                self._add_actions(Action.DISCONNECT, (address,))
        if not self._checks:
            self._check_at = math.inf

    def _add_actions(self, action: Action, addresses: Iterable[str], topic: bytes = b"") -> None:
        self._actions += [SocketAction(action, address, topic) for address in addresses]

    # -- in -------------------------------------------------------------------------------------------------------

    def receive(self, address: str, topic: bytes, message: Message, now: float) -> SubscriptionState | None:
        """Handle a message of a node; return the subscription that it confirms or ends."""
        if address not in self._links:
            return None
        if type(message) is ErrorReply and message.fault == ErrorCode.FORBIDDEN:
            return self._on_forbidden(topic, message.text)
        if message.cluster != self.table.cluster:
            self._is_cluster_replaced = True
            return None
        self._links[address] = self._now = now
        if message.table_version > self._newest_version:
            self._newest_version = message.table_version
        if type(message) is Publication:
            if topic[:1] != topics.RECEIVER:
                check = self._checks.get(topic)
                if check is not None:
                    self._pass(check, message)
                return None
            return self._on_confirmation(address, topic, message)
        subscription = self._subscription_by_token.get(topics.token_of(topic))
        if type(message) is ErrorReply and subscription in self._unconfirmed:
            assert subscription is not None, "the token is known"
            subscription.error = Overloaded(f"subscribe: {address} accepts no more subscriptions: {message.text}")
            return subscription
        return None

    def _on_forbidden(self, receiver: bytes, reason: str) -> SubscriptionState | None:
        subscription = self._subscription_by_token.get(topics.token_of(receiver))
        if subscription is not None:
            name = name_text(topics.name_in(subscription.topic) or b"")
            subscription.error = PermissionDenied(f"subscribe {name!r}: {reason}")
        return subscription

    def fail_all(self, reason: str) -> list[SubscriptionState]:
        """Give each subscription a `NoRoute` as its error; return them, to be ended."""
        subscriptions = list(self._subscription_by_token.values())
        for subscription in subscriptions:
            name = name_text(topics.name_in(subscription.topic) or b"")
            subscription.error = NoRoute(f"subscribe {name!r}: {reason}")
        return subscriptions

    def _pass(self, check: SequenceCheck, publication: Publication) -> None:
        # While addresses change hands, the messages of one node may arrive over another connection, or over two.
        check.receive(topics.node_of_series(publication.series), publication)
        if check.is_waiting:
            self._waiting.setdefault(check, self._now)
        elif self._waiting:
            self._waiting.pop(check, None)

    def _on_confirmation(self, address: str, topic: bytes, publication: Publication) -> SubscriptionState | None:
        subscription = self._subscription_by_token.get(topics.token_of(topic))
        if subscription is None:
            return None
        self._pass(self._checks[subscription.topic], publication)
        if subscription.is_confirmed:
            return None  # a repeated confirmation, after a reconnect
        subscription.unconfirmed.difference_update(partition for partition, _, _, _ in publication.groups)
        if subscription.unconfirmed:
            return None
        del self._unconfirmed[subscription]
        subscription.inbox.begin()
        return subscription

    # -- time -----------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when to call `tick` next; infinity without subscriptions."""
        return self._check_at

    def tick(self, now: float) -> None:
        """Repeat unconfirmed requests, reconnect to silent nodes, and stop waiting for messages of previous leaders.

        If this process was suspended, that time does not count as silence: messages from it are still to be read.
        """
        self._now = now
        hung_s = now - self._check_at
        if hung_s < 0:
            return
        self._links = {address: min(now, heard_at + hung_s) for address, heard_at in self._links.items()}
        self._waiting = {check: min(now, since + hung_s) for check, since in self._waiting.items()}
        for check in [check for check, since in self._waiting.items() if since + LATE_S <= now]:
            del self._waiting[check]
            check.stop_waiting()
        left = [topic for topic, since in self._leaving.items() if since + LATE_S <= now]
        for topic in left:
            del self._leaving[topic]
        self._move({topic: self._nodes_for(topic) for topic in left})
        for subscription in [subscription for subscription in self._unconfirmed if subscription.retry_at <= now]:
            self._request_confirmation(subscription)
        silent = [address for address, heard_at in self._links.items() if heard_at + SILENT_S <= now]
        if silent:
            self._reconnect(silent)
        self._check_at = now + (RETRY_S if self._unconfirmed else _CHECK_EVERY_S)

    def _reconnect(self, addresses: list[str]) -> None:
        for address in addresses:
            self._links[address] = self._now
            self._add_actions(Action.DISCONNECT, (address,))
            self._add_actions(Action.CONNECT, (address,))
            self._add_actions(Action.SUBSCRIBE, (address,), topics.HEARTBEAT)
        for topic, wanted in self._addresses.items():
            self._add_actions(Action.SUBSCRIBE, [address for address in addresses if address in wanted], topic)
        for subscription in list(self._subscription_by_token.values()):
            wanted = self._addresses[subscription.topic]
            here = [address for address in addresses if address in wanted]
            if here:  # new token: a node that still has the old connection ignores a repeated one
                self._add_actions(Action.SUBSCRIBE, here, topics.receiver_of(subscription.token, subscription.topic))
                self._request_confirmation(subscription)

    # -- out ------------------------------------------------------------------------------------------------------

    @property
    def needs_table_refresh(self) -> bool:
        """Whether a node has a newer table than this client, or may have one.

        The second is the case if a node belongs to another cluster, or if no node with a replica has an address in this
        client's network.
        """
        is_old = self._newest_version > self.table.version or self._is_cluster_replaced
        return is_old or (bool(self._checks) and not self._links)

    def take_actions(self) -> list[SocketAction]:
        """Return the actions on sockets since the last call, in their order."""
        actions, self._actions = self._actions, []
        return actions
