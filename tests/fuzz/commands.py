"""Fuzzes a node with sequences of commands from the table, sent by clients with different permissions.

Clients repeat operation numbers, and use the sessions, message numbers and tokens of each other. They send internal
commands and extreme values. Time passes, the disk stalls, and the node restarts. The checks:

- No exception ends the node, and each reply can be encoded and decoded.
- A client gets results only with the permission of the command, and neither reads nor changes what it has no permission
  for.
- Each state has the same digest after a snapshot, and after the log is read again.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from random import Random
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import NonCallableMock

from gimmal.errors import RemoteProtocolError
from gimmal.node.net.authenticator import AccessControl
from gimmal.node.net.authorizer import Authorizer
from gimmal.node.net.sockets import KeyedClientSocket
from gimmal.replication.log_frames import copy_of, state_parts
from gimmal.replication.stored_replicas import StoredReplicas
from gimmal.security.key_pairs import ClusterKey, KeyPair, encode as encode_key
from gimmal.store import keys as kv
from gimmal.store.queues import commands as queue_commands
from gimmal.store.sessions import OPEN_SESSION
from gimmal.types import Command, Instant, Operation
from gimmal.wire import permissions
from gimmal.wire.codec import decode, encode, frames
from gimmal.wire.commands import COMMANDS, Spec
from gimmal.wire.messages import (
    FROM_CLIENTS,
    AdminRequest,
    Disconnect,
    ErrorCode,
    ErrorReply,
    FetchMarkedDigests,
    FetchStatus,
    FetchTable,
    KeepAlive,
    Message,
    Refusal,
    Reply,
    Request,
)
from gimmal.wire.queue_settings import given_of
from tests.examples import CLIENT, KEYS, SHARD, command_of, specs
from tests.fuzz.mutations import NUMBERS, mutated
from tests.harness.cluster.data_planes import home
from tests.harness.cluster.stored_node import PARTITIONS, StoredNode, read_log
from tests.sim.violation import require

_STEPS: Final = 60
_HOME: Final = home((kv.GET, SHARD))
_ADMIN: Final = b"admin"
_PERMISSIONS: Final = {
    _ADMIN: (permissions.ADMIN,),
    b"worker": permissions.FOR_NAMES,
    b"producer": (permissions.PRODUCE, permissions.WRITE),
    b"consumer": (permissions.CONSUME, permissions.READ),
    b"guest": (),
}
_GRANTED: Final = ["tasks", f"{SHARD.decode()}s*", *(key.decode() for key in KEYS)]

# No permission covers these. They are in the partition of the others, and no command has the name of the hidden key.
_GUARDED_KEY: Final = SHARD + b"guarded"
_GUARDED_SHARD: Final = SHARD + b"guarded/"
_SECRET: Final = b"top secret"
_HIDDEN_KEY: Final = SHARD + _SECRET

_MEMORY_LIMITS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {},
    {"max_memory": 5_000},
    {"max_entries": 4, "policy": "lru"},
)
_PAUSES_S: Final = (0.01, 0.6, 1.1, 6.0, 61.0, 601.0)


def _key_of(peer: bytes) -> str:
    return encode_key(peer.ljust(32))


def _access_control() -> AccessControl:
    lines = []
    for peer, granted in _PERMISSIONS.items():
        lines += [f"[clients.{peer.decode()}]", f"keys = [{_key_of(peer)!r}]"]
        lines += [f"{permission} = {'true' if permission == permissions.ADMIN else _GRANTED}" for permission in granted]
    access = AccessControl(ClusterKey((KeyPair(bytes(32), bytes(32)),)))
    access._adopt("\n".join(lines))
    return access


_ACCESS: Final = _access_control()


def _socket(on_message: Callable[[bytes, Message], None]) -> Any:
    """Return what the authorizer uses of the socket. A compiled class cannot have an interpreted subclass."""
    return NonCallableMock(
        KeyedClientSocket,
        key_by_peer={peer: _key_of(peer) for peer in _PERMISSIONS},
        send=lambda peer, frame: on_message(peer, decode(frame)),
    )


class FuzzedNode(StoredNode):
    """A node with keys, and its clients. `outcomes` counts their results and errors."""

    def __init__(self, rng: Random, note: Callable[[str], None]) -> None:
        self.outcomes: Counter[str] = Counter()
        self._choose = rng
        self._note = note
        self._sent: dict[tuple[bytes, int], list[Spec]] = {}
        self._known: deque[Any] = deque(maxlen=24)  # numbers and deliveries of the last replies
        self._sessions: dict[bytes, int] = {}
        self._number = 0
        # A case with few kinds of commands reaches deeper states than one with all.
        self._specs = [
            *rng.sample(specs(), rng.choice((6, 12, 40))),
            COMMANDS[queue_commands.PRODUCE],
            COMMANDS[queue_commands.CONSUME],
        ]
        self._peers = [b"worker"] * 3 + [*_PERMISSIONS]
        settings = rng.choice(_MEMORY_LIMITS)
        if settings.get("policy") or rng.random() < 0.5:  # eviction and an administrator may change everything
            self._peers += [_ADMIN] * 3
        else:
            self._peers.remove(_ADMIN)
        super().__init__(rng.getrandbits(32), **settings)
        self._fill()
        self._guarded = self._guarded_state()

    def boot(self) -> None:
        super().boot()
        unused: Any = None
        listeners: Any = SimpleNamespace(clients=_socket(self._on_message), authenticator=self, subscribers=unused)
        self._authorizer = Authorizer(_ACCESS, listeners, unused, self.core, unused)

    def _fill(self) -> None:
        defaults, message = given_of(), (_SECRET, b"", b"")
        for command in (
            (kv.SET_MANY, (_GUARDED_KEY, _SECRET, _HIDDEN_KEY, _SECRET), 0),
            (queue_commands.DECLARE, _GUARDED_SHARD, defaults),
            (queue_commands.PRODUCE, _GUARDED_SHARD, (0, 0, 0), (message,)),
            (queue_commands.DECLARE, SHARD, (self._choose.randrange(3), 1_000, *defaults[2:])),
        ):
            self._request(_ADMIN, [(self._next_number(), _HOME, 0, 0, 0, command)])
        for peer in _PERMISSIONS:
            self._request(peer, [(self._next_number(), _HOME, 0, 0, 0, (OPEN_SESSION,))])

    # -- steps

    def step(self) -> None:
        rng = self._choose
        choice, peer = rng.random(), rng.choice(self._peers)
        if choice < 0.75:
            self._request(peer, [self._operation(peer) for _ in range(rng.choice((1, 1, 2, 6)))])
        elif choice < 0.82:
            self._send(peer, self._other_message(peer))
        elif choice < 0.86:
            self.is_stalled = not self.is_stalled
            self._note(f"the disk is stalled: {self.is_stalled}")
        elif choice < 0.94:
            pause_s = rng.choice(_PAUSES_S)
            self._note(f"{pause_s} s pass")
            self.seconds += pause_s
            self.wait(0.2)
        elif choice < 0.99:
            self.check_snapshots()
        else:
            self.restart()

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    def _operation(self, peer: bytes) -> Operation:
        rng = self._choose
        permitted = [spec for spec in self._specs if _may(peer, spec)]
        command = command_of(rng.choice(permitted if permitted and rng.random() < 0.9 else specs()), rng, self._known)
        if rng.random() < 0.1:
            command = _aimed_at_guarded(command, rng)
        used = [number for sender, number in self._sent if sender == peer][-3:]
        number = self._next_number() if rng.random() < 0.75 else rng.choice((*used, self._number))
        session = self._sessions.get(rng.choice((peer, peer, peer, rng.choice(self._peers), b"")), 0)
        low_watermark: Any = rng.choice((0, 0, 0, max(0, number - 3), number, (max(0, number - 3), number + 1)))
        epoch = self.core.data.serving.replica_manager.replicas[_HOME].epoch
        operation = number, _HOME, rng.choice((0, epoch, epoch)), session, low_watermark, command
        return mutated(operation, rng, (*NUMBERS, *self._known)) if rng.random() < 0.05 else operation

    def _other_message(self, peer: bytes) -> Message:
        header = self.core.control.cluster, 0, 0, self._choose.choice((0, 1, 2**62))
        messages = [KeepAlive(*header, CLIENT), Disconnect(*header, CLIENT), FetchStatus(*header), FetchTable(*header)]
        partitions = _HOME, self._choose.choice(NUMBERS)
        messages.append(FetchMarkedDigests(*header, self._choose.randint(1, 6), partitions, may_log=True))
        if peer != _ADMIN:  # an administrator may remove the node
            messages.append(AdminRequest(*header, (self._choose.randrange(16), "n1")))
        return self._choose.choice(messages)

    def _request(self, peer: bytes, operations: list[Operation]) -> None:
        left_ms = self._choose.choice((0, 5_000, 5_000, 2**62))
        self._send(peer, Request(self.core.control.cluster, 0, 0, 1, 0, left_ms, tuple(operations)))

    def _send(self, peer: bytes, sent: Message) -> None:
        """Pass a message to the node as its server does."""
        self._note(f"{peer.decode()} > {getattr(sent, 'operations', sent)}")
        try:
            message = decode(encode(sent), FROM_CLIENTS)
        except RemoteProtocolError as error:
            self.core.data.reject(peer, error, self.instant())
        else:
            for number, *_, command in message.operations if isinstance(message, Request) else ():
                self._sent.setdefault((peer, number), []).append(COMMANDS[command[0]])
            self._authorizer.receive(peer, message, self.instant())
        self.turn()

    # -- replies

    def reply(self, replies: list[tuple[bytes, Message]], now: Instant) -> None:
        for peer, reply in replies:
            for _, frame in frames(reply):
                require(peer == _ADMIN or _SECRET not in frame, "permissions", f"{peer!r} has read a secret")
                self._on_message(peer, decode(frame))

    def _on_message(self, peer: bytes, message: Message) -> None:
        if isinstance(message, ErrorReply):
            self.outcomes[ErrorCode(message.fault).name] += 1
        if not isinstance(message, Reply):
            return
        self._note(f"{peer.decode()} < {message.numbers} {message.results} {message.refusals}")
        self.outcomes.update(Refusal(refusal).name for _, refusal, _ in message.refusals)
        for number, result in zip(message.numbers, message.results, strict=True):
            self.outcomes["results"] += 1
            sent = self._sent[peer, number]
            require(any(_may(peer, spec) for spec in sent), "permissions", f"{peer!r} has a result of {sent[0].name}")
            if sent == [COMMANDS[OPEN_SESSION]] and type(result) is int:
                self._sessions[peer] = result
            else:
                self._known.extend(_reusable(result))

    # -- checks

    def _guarded_state(self) -> object:
        engine = self.core.data.serving.replica_manager.replicas[_HOME].engine
        shard = engine.queues.shards.get(_GUARDED_SHARD)
        keys = [(engine.keys.records.get(key), key in engine.keys.expires_at_ms) for key in (_GUARDED_KEY, _HIDDEN_KEY)]
        groups = {name: group.counts(0) for name, group in shard.groups.items()} if shard else None
        return keys, groups, shard.settings if shard else None

    def check_snapshots(self) -> None:
        is_unchanged = _ADMIN in self._peers or self._guarded_state() == self._guarded
        require(is_unchanged, "permissions", "a client has changed what it has no permission for")
        stored = StoredReplicas()
        for partition, replica in self.core.data.serving.replica_manager.replicas.items():
            for part in state_parts(partition, copy_of(replica), is_repeated=False):
                for frame in part:
                    stored.receive(frame)
        require(not stored.lacks_messages, "snapshots", "a snapshot cannot be read")
        digests = [stored.replicas[partition].engine.digest() for partition in range(PARTITIONS)]
        require(digests == self.digests(), "snapshots", "a restored snapshot has another digest")

    def restart(self) -> None:
        self._note("the node restarts")
        self.is_stalled = False
        self.wait(0.1)
        self.check_snapshots()
        log = read_log(self.segments, self.core.control.cluster)
        require(not log.is_damaged, "restarts", "the log cannot be read")
        for partition, replica in self.core.data.serving.replica_manager.replicas.items():
            stored = log.replicas[partition]
            stored.append(stored.last, stored.last_epoch, (), replica.commit)
            require(stored.engine.digest() == replica.engine.digest(), "restarts", "the log has another digest")
        self.kill()
        self.start()


def _may(peer: bytes, spec: Spec) -> bool:
    return not spec.is_internal and (
        peer == _ADMIN or not spec.permissions or bool({*spec.permissions} & {*_PERMISSIONS[peer]})
    )


def _aimed_at_guarded(item: Any, rng: Random) -> Command:
    """Return a command in which some keys are those for which only the administrator has a permission."""
    if isinstance(item, tuple):
        return tuple(_aimed_at_guarded(inner, rng) for inner in item)
    guarded: Any = _GUARDED_SHARD if item == SHARD else _GUARDED_KEY if item in KEYS and rng.random() < 0.6 else item
    return guarded  # type: ignore[no-any-return]


def _reusable(result: Any) -> Iterator[Any]:
    """Yield the numbers of a result, and the deliveries of a CONSUME."""
    if type(result) is int:
        yield result
    elif type(result) is tuple:
        for item in result[:3]:
            if type(item) is tuple and len(item) == 7:
                yield from (item[:2], (item[:2],))
            elif type(item) is int:
                yield item


def case(rng: Random, note: Callable[[str], None]) -> Counter[str]:
    node = FuzzedNode(rng, note)
    for _ in range(_STEPS):
        node.step()
    node.restart()
    return node.outcomes
