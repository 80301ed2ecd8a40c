"""A node that receives well-formed messages with hostile content keeps working, within its limits of memory and time.

Nodes do not authenticate each other, so a message can have any content. For kinds with authority (`BELIEVED`), the
test only checks that the node does not fail. Other kinds must change neither its identity nor its data.
"""

import contextlib
import random
from collections.abc import Callable
from dataclasses import fields
from typing import Any, Final

import pytest

from gimmal.cluster.meta import commands
from gimmal.cluster.meta.group import genesis
from gimmal.cluster.meta.state import REFUSE
from gimmal.cluster.raft import Configuration, read_journal
from gimmal.errors import RemoteProtocolError
from gimmal.hashing import SLOTS, key_slot
from gimmal.store.keys import EXPIRE, GET, SET
from gimmal.store.numbers import NOOP
from gimmal.wire import limits, schema
from gimmal.wire import peer_messages as messages
from gimmal.wire.codec import decode, encode, frames
from gimmal.wire.messages import CLUSTER_ID, DIGEST, KINDS, NUMBERS, Message, Reply, Request
from gimmal.wire.peer_messages import FROM_NODES, PeerMessage
from tests.harness.cluster.meta_states import CLUSTER, Meta, registration
from tests.harness.cluster.single_node import OTHER_CLUSTER, Node
from tests.slow import slow_after

MESSAGES: Final = 120
SENT_MAX: Final = 400
"""The maximum number of messages in one turn: a few for each node whose address is known."""

TURNS_MAX: Final = 2_000
LOG_MAX: Final = 600
BELIEVED: Final = (
    messages.AppendEntries,
    messages.InstallSnapshot,
    messages.MetaReply,
    messages.ClusterInfo,
    messages.Genesis,
    messages.Rows,
)
PARTITIONS: Final = 8
KEY: Final = b"key"


# -- the nodes ----------------------------------------------------------------------------------------------


def without_a_cluster() -> Node:
    node = Node(bootstrap=True, expect=3, is_durable=True)
    node.wait(1)
    return node


def lone_leader() -> Node:
    node = Node(is_durable=True)
    node.wait(2)
    assert ask(node, (SET, KEY, b"\xa3Ada", 0, 0, None)).refusals == ()
    return node


def joined_member() -> Node:
    node = Node("d", join=("b:7701",), is_durable=True)
    meta = Meta()
    meta.register("d")
    node.take(messages.ClusterInfo(*messages.BLANK, "b:7701", ()), cluster=meta.table.cluster)
    node.learn(meta.table)
    assert node.status()["state"] == "serving"
    return node


NODES: Final = {"leader": lone_leader, "member": joined_member, "newcomer": without_a_cluster}


def ask(node: Node, command: tuple[Any, ...]) -> Reply:
    partition = key_slot(KEY) // (SLOTS // PARTITIONS)
    row = node.core.control.table.partitions[partition]  # type: ignore[union-attr] # it has a table
    node.core.receive(
        b"client", Request(b"", 0, 0, 0, 0, 1_000, ((7, partition, row.epoch, 0, 0, command),)), node.instant
    )
    node.core.tick(node.instant)
    ((_, reply),) = node.core.drain()
    node.turn()
    assert isinstance(reply, Reply)
    return reply


# -- messages --------------------------------------------------------------------------------------------------

HUGE: Final = limits.INTEGER_MAX
LONG: Final = "x" * limits.NAME_BYTES_MAX
REGISTRATION: Final = tuple(registration("z"))
BOOTSTRAP: Final = (commands.BOOTSTRAP, CLUSTER, 1, REFUSE, (REGISTRATION,), ((0,),) * PARTITIONS)


def deep(levels: int) -> tuple[Any, ...]:
    tree: tuple[Any, ...] = ()
    for _ in range(levels - 1):
        tree = (tree,)
    return tree


class Enemy:
    """Creates messages whose fields pass all checks. It uses the names that the node has in its table."""

    def __init__(self, node: Node, seed: str) -> None:
        self.rng = random.Random(seed)
        control = node.core.control
        me = control.lifecycle.me
        self.names = (
            "",
            me.name,
            "a",
            "b",
            "c",
            "d",
            "z",
            "evil",
            "\u0000",
            LONG,
            me.voter,
            "b/1",
            "evil/1",
            "/",
            "z/1",
        )
        self.texts = ("", me.peer, "b:7701", "evil:1", ":", "\u00e9" * 100, "x" * limits.TEXT_BYTES_MAX)
        self.clusters = (control.cluster, control.cluster, control.cluster, b"", OTHER_CLUSTER)
        self.uuids = (control.cluster or CLUSTER, CLUSTER, me.uuid, bytes(16))
        self.voter, self.node = me.voter, node
        table = control.table.to_wire() if control.table is not None else Meta().table.to_wire()
        bootstrapped = genesis(Configuration(("z/1",), ()), BOOTSTRAP).state
        self.table = table
        self.states = (bootstrapped, control.meta.group.state.to_wire(), (table, 1, "empty", ("b/1",), ()))
        self.trees: tuple[tuple[Any, ...], ...] = (
            *(
                (),
                (1,),
                (HUGE,),
                (b"", "", None, 1.5, True),
                deep(limits.TREE_DEPTH_MAX),
                (None,) * 7,
                ("x" * 100_000,),
            ),
            *(REGISTRATION, tuple(me), BOOTSTRAP, (commands.BOOTSTRAP,), (True, *BOOTSTRAP[1:]), table, bootstrapped),
            (commands.REGISTER, REGISTRATION),
            (commands.REGISTER, tuple(me)),
            *((commands.FENCE, name, life) for name in (me.name, "z") for life in (1, 2, HUGE)),
            (commands.UNFENCE, "z", -1),
            (commands.ALTER_ISR, me.name, 1, HUGE, ((0, 1, 1, ((me.name, 1),)), (HUGE, HUGE, HUGE, ()))),
            *(control.meta.group.state.to_wire(), (None, None, None, None, None), (table, 1, "refuse", (), ())),
            ((*table[:1], HUGE, 0, *table[3:]), HUGE, deep(9), (1, ()), ((1, 2, 3),)),
            (*table[:1], HUGE, 0, *table[3:]),
        )

    def number(self, highest: int = HUGE) -> int:
        near = self.node.core.control.meta.group.raft.term + self.rng.randint(-1, 3)
        usual = (0, 1, 2, 3, 5, 31, near, near, 4_096, 2**20, 2**31, 2**53 - 1, 2**53, 2**63 - 1)
        return min(self.rng.choice(usual), highest)

    def tree(self) -> tuple[Any, ...]:
        tree = self.rng.choice(self.trees)
        return self.spoiled(tree) if self.rng.random() < 0.5 else tree

    def spoiled(self, tree: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return a tree with an invalid part."""
        if not tree:
            return (self.number(),)
        place = self.rng.randrange(len(tree))
        inner = tree[place]
        odd = (self.number(), -1, "", "x", LONG, b"", None, True, 0.5, (), ((),), deep(3))
        goes_down = isinstance(inner, tuple) and self.rng.random() < 0.7
        return (*tree[:place], self.spoiled(inner) if goes_down else self.rng.choice(odd), *tree[place + 1 :])

    def rumor(self) -> tuple[Any, ...]:
        profile = self.rng.choice((None, self.tree(), ("evil:1", "", 1, (("default", ("c", "p")),))))
        return (self.name(), self.number(), self.number(), self.rng.randint(0, 3), self.name(), self.number(), profile)

    def entry(self) -> tuple[Any, ...]:
        payload = self.rng.choice((self.tree(), self.configuration(), ()))
        return (self.number(limits.TERM_MAX), self.rng.randint(0, 3), payload)

    def numbers(self, count: int) -> tuple[int, ...]:
        return tuple(self.number() for _ in range(count))

    def section(self) -> tuple[Any, ...]:
        """Return the section of an Append for one partition, which the node may hold."""
        epoch = max(1, self.number())
        command = self.rng.choice(((NOOP,), (SET, KEY, b"\xa3Eve", 0, 0, None), (EXPIRE, KEY, self.number())))
        entries = tuple((epoch, self.number(), 0, 0, 0, command) for _ in range(self.rng.randint(0, 3)))
        return (self.rng.choice((0, 1, self.number())), epoch, self.rng.choice((0, 1)), 0, self.number(), entries)

    def configuration(self) -> tuple[Any, ...]:
        voters = tuple(self.name() for _ in range(self.rng.randint(0, 3)))
        return (voters, tuple(self.name() for _ in range(self.rng.randint(0, 1))))

    def name(self) -> str:
        return self.rng.choice((*self.names, f"ghost {self.rng.randrange(1_000)}"))

    def apt(self, message_class: type[Message]) -> dict[str, Any]:
        """Return fields that pass the first checks, so that the node reads the content."""
        control, rng = self.node.core.control, self.rng
        raft = control.meta.group.raft
        term = raft.term + rng.choice((0, 1, 1, limits.TERM_STEP_MAX))
        voted = {"voter": rng.choice(("evil/1", "b/1")), "target": self.voter, "term": term, "destination": 0}
        if message_class is messages.AppendEntries:
            kinds = ((0, ()), (1, self.tree()), (1, self.tree()), (2, self.configuration()))
            entries = tuple((term, *rng.choice(kinds)) for _ in range(rng.randint(0, 3)))
            ends = {"prev_index": raft.last_index, "prev_term": raft.log.last_term, "commit": 2**53}
            return voted | ends | {"entries": entries}
        if message_class is messages.InstallSnapshot:
            index = raft.last_index + rng.choice((1, 2, limits.INDEX_STEP_MAX))
            return voted | {"index": index, "index_term": max(1, term), "state": self.spoiled(rng.choice(self.states))}
        if issubclass(message_class, messages.RaftMessage):
            return voted
        if message_class is messages.Genesis:
            return {"attempt": CLUSTER, "state": self.spoiled(rng.choice(self.states))}
        if message_class is messages.Rows and control.table is not None:
            later = control.table.version + rng.choice((1, 2**40))
            tree = (control.cluster, later, rng.choice((0, control.table.version)), *self.table[3:])
            return {"table": rng.choice((tree, (*tree[:4], (), ())))}
        return {}

    def some(self, make: Callable[[], Any]) -> tuple[Any, ...]:
        return tuple(make() for _ in range(self.rng.choice((0, 1, 1, 2, 5, 30))))

    def field(self, name: str, shape: schema.Shape) -> Any:
        if name == "target" and self.rng.random() < 0.7:
            return self.voter
        if name == "destination":
            return self.rng.choice((0, 0, 0, self.node.core.control.incarnation, HUGE))
        makers: dict[Any, Callable[[], Any]] = {
            schema.NATURAL: self.number,
            schema.TERM: lambda: self.number(limits.TERM_MAX),
            schema.INDEX: lambda: self.number(limits.INDEX_MAX),
            schema.BOOL: lambda: self.rng.random() < 0.5,
            CLUSTER_ID: lambda: self.rng.choice(self.clusters),
            schema.UUID: lambda: self.rng.choice(self.uuids),
            DIGEST: lambda: self.rng.randbytes(8),
            schema.TEXT: lambda: self.rng.choice(self.texts),
            schema.NAME: self.name,
            schema.TREE: self.tree,
            "table": lambda: self.rng.choice((None, self.tree(), self.tree())),
            "rumors": lambda: self.some(self.rumor),
            "entries": lambda: self.some(self.entry),
            "changes": lambda: self.some(lambda: (*self.numbers(3), self.rng.choice(("a", "b", "z", "\0")))),
            "configuration": self.configuration,
            "peers": lambda: self.some(lambda: self.rng.choice(self.texts)),
            "voters": lambda: self.some(self.name),
            "addresses": lambda: self.some(lambda: (self.name(), self.rng.choice(self.texts))),
            NUMBERS: lambda: self.some(self.number),
            "epochs": lambda: self.some(lambda: self.numbers(2)),
            "alignments": lambda: self.some(lambda: self.numbers(4)),
            "silences": lambda: self.some(lambda: (self.rng.randbytes(16), self.number())),
            "streams": lambda: self.some(lambda: (self.rng.randbytes(6), *self.numbers(2))),
            "histories": lambda: self.some(self.history),
            "results": lambda: self.some(lambda: (*self.numbers(2), self.rng.random() < 0.5)),
            "sections": lambda: self.some(self.section),
        }
        return (makers[shape] if shape in makers else makers[name])()

    def history(self) -> tuple[Any, ...]:
        ends, starts = self.some(lambda: self.numbers(2)), self.some(lambda: self.numbers(2))
        return (*self.numbers(2), ends, self.number(), starts, self.rng.randrange(3))

    def message(self, kind: int) -> PeerMessage:
        """Return a message after the codec; a node receives no message that the codec refuses."""
        message_class, known = KINDS[kind].message_class, KINDS[kind].shapes
        while True:
            values = {field.name: self.field(field.name, known[field.name]) for field in fields(message_class)}
            made = message_class(**(values | (self.apt(message_class) if self.rng.random() < 0.7 else {})))
            with contextlib.suppress(RemoteProtocolError):
                received = decode(encode(made), FROM_NODES)
                assert isinstance(received, PeerMessage)
                return received


# -- attacks ---------------------------------------------------------------------------------------------------


def attack(node: Node, messages_of: Callable[[], PeerMessage], count: int = MESSAGES) -> None:
    """Send messages, several in a turn, with time between the turns; check the limits of the node."""
    for number in range(count):
        node.core.receive_from_node(messages_of(), node.instant)
        if number % 4 == 3:
            live(node, 0.1)
    live(node, 5)
    assert len(node.log) <= LOG_MAX
    assert len(node.core.control.membership.members if node.core.control.membership else ()) < 200
    read_journal(node.journal)


def live(node: Node, seconds: float) -> None:
    """Let time pass; fail if the node has work to do at every moment."""
    end = node.now + seconds
    check_turn(node.turn())
    for _ in range(TURNS_MAX):
        at = node.core.next_deadline()
        if at > end:
            node.now = end
            return
        node.now = max(node.now, at)
        check_turn(node.turn())
    raise AssertionError("it never rests")


def check_turn(sent: list[tuple[str, PeerMessage]]) -> None:
    assert len(sent) <= SENT_MAX
    for address, message in sent:
        assert address
        for _, frame in frames(message):
            decode(frame, FROM_NODES)


@pytest.mark.parametrize("seed", slow_after(1, range(2)))
@pytest.mark.parametrize("who", slow_after(1, NODES))
@pytest.mark.parametrize("kind", sorted(FROM_NODES), ids=lambda kind: KINDS[kind].message_class.__name__)
def test_a_node_survives_hostile_messages_of_one_kind(kind: int, who: str, seed: int) -> None:
    node = NODES[who]()
    before = node.status()
    enemy = Enemy(node, f"{kind} {who} {seed}")
    attack(node, lambda: enemy.message(kind))
    if KINDS[kind].message_class not in BELIEVED:
        check_is_the_same(node, before)


@pytest.mark.parametrize("seed", slow_after(2, range(4)))
@pytest.mark.parametrize("who", NODES)
def test_a_node_survives_hostile_messages_of_all_kinds(who: str, seed: int) -> None:
    node = NODES[who]()
    enemy = Enemy(node, f"all {who} {seed}")
    attack(node, lambda: enemy.message(enemy.rng.choice(sorted(FROM_NODES))), 4 * MESSAGES)


def check_is_the_same(node: Node, before: dict[str, Any]) -> None:
    """Check that the node has kept its name, its incarnation and its keys."""
    after = node.status()
    for name in ("state", "cluster", "incarnation"):
        assert after[name] == before[name], name
    if before["meta_role"] == "leader":
        node.wait(2)  # a message may have named another leader of the meta group
        assert ask(node, (GET, KEY)).results[0].endswith(b"\xa3Ada")
