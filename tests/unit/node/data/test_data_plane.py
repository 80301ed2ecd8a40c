"""The data plane of a single node: requests and replies."""

from dataclasses import replace
from math import inf

import pytest

from gimmal.cluster.table import Table
from gimmal.errors import RemoteProtocolError
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.store import keys as kv
from gimmal.store.key_state import record_bytes
from gimmal.store.transactions.read_versions import VERSIONED
from gimmal.types import Command, Instant
from gimmal.wire import commands, limits
from gimmal.wire.codec import decode, encode, frames, pack_value
from gimmal.wire.messages import (
    ErrorCode,
    ErrorReply,
    FetchTable,
    KeepAlive,
    Message,
    Refusal,
    Reply,
    Status,
    TableRows,
)
from tests.harness.cluster.data_planes import (
    CLUSTER,
    NEW,
    ONE,
    PARTITIONS,
    START,
    TABLE,
    TWO_NODES,
    execute,
    get,
    home,
    incr,
    later,
    new_core,
    operation_with,
    reply_to,
    request,
    set_,
    status_of,
)
from tests.harness.commands import scan_command, set_many_command


@pytest.fixture
def core() -> DataPlane:
    return new_core()


# -- requests ----------------------------------------------------------------------------


def test_operations_are_executed_in_order(core: DataPlane) -> None:
    assert execute(core, incr(b"k"), get(b"k"), incr(b"k"), kv.delete_command(b"k"), get(b"k")) == [
        *(1, NEW + ONE, 2, True, None)
    ]


def test_each_command_has_a_result(core: DataPlane) -> None:
    many = (b"{t}a", b"{t}b")
    scanned = scan_command(b"")
    assert execute(
        core,
        set_many_command((many[0], ONE, many[1], ONE)),
        (kv.GET_MANY, (*many, b"{t}c")),
        (kv.EXISTS, many[0]),
        (kv.TTL, many[0]),
        kv.set_ttl_command(many[0], ttl_ms=5_000),
        (kv.TTL, many[0]),
        (kv.PERSIST, many[0]),
        (kv.DELETE_MANY, many),
        scanned,
    ) == [2, (NEW + ONE, NEW + ONE, None), True, -1, True, 5_000, True, 2, (tuple(range(PARTITIONS)), ())]


def test_a_failed_command_is_refused_with_a_text(core: DataPlane) -> None:
    text, big = pack_value("text"), pack_value(2**63 - 1)
    assert execute(core, set_(b"k", text), incr(b"k"), set_(b"k", big), incr(b"k"), get(b"k"))[1::2] == [
        Refusal.NOT_AN_INTEGER,
        Refusal.INTEGER_OVERFLOW,
    ]
    core.receive(b"peer", request(incr(b"k")), START)
    ((_, reply),) = core.drain()
    assert isinstance(reply, Reply)
    assert "64 bits" in reply.refusals[0][2]


def test_a_request_without_a_cluster_id_is_served(core: DataPlane) -> None:
    assert execute(core, incr(b"k"), cluster=b"") == [1]


def test_a_request_to_another_incarnation_is_moved(core: DataPlane) -> None:
    assert execute(core, incr(b"k"), incr(b"k"), destination=core.incarnation + 1) == [Refusal.MOVED] * 2
    assert execute(core, get(b"k")) == [None]
    assert execute(core, incr(b"k"), destination=core.incarnation) == [1]
    assert status_of(core)["moved"] == 2


def test_a_keepalive_for_another_incarnation_gets_an_error() -> None:
    core = new_core(table=TWO_NODES)
    for destination in (0, core.incarnation):
        core.receive(b"peer", KeepAlive(CLUSTER, 0, destination, 1, bytes(16)), START)
    assert core.drain() == []
    reply = reply_to(core, KeepAlive(CLUSTER, 0, 2, 1, bytes(16)))
    assert isinstance(reply, ErrorReply)
    assert reply.text.startswith("this is n1, not n2")
    assert not core.counters["protocol_errors"]


def test_a_keepalive_with_an_older_table_gets_a_reply_that_is_no_larger() -> None:
    """So a flood of keepalives is not amplified."""
    core = new_core(table=replace(TWO_NODES, version=2))
    for version in (0, 2, 3):  # 0: the client follows no table
        core.receive(b"peer", KeepAlive(CLUSTER, 0, 0, version, bytes(16)), START)
    core.receive(b"peer", keepalive := KeepAlive(CLUSTER, 0, 0, 1, bytes(16)), START)
    ((_, reply),) = core.drain()
    assert reply == TableRows(CLUSTER, core.incarnation, 0, 2, None)
    assert len(encode(reply)) <= len(encode(keepalive))


def test_a_request_with_another_epoch_is_moved(core: DataPlane) -> None:
    assert execute(core, incr(b"k"), **operation_with(incr(b"k"), epoch=2)) == [Refusal.MOVED]
    assert execute(core, incr(b"k"), **operation_with(incr(b"k"), epoch=1)) == [1]
    assert execute(core, incr(b"k"), **operation_with(incr(b"k"), epoch=0)) == [2]


@pytest.mark.parametrize("partition", [PARTITIONS, 2**62])
def test_a_partition_that_does_not_exist_is_moved(core: DataPlane, partition: int) -> None:
    assert execute(core, get(b"k"), **operation_with(get(b"k"), partition)) == [Refusal.MOVED]


def test_a_partition_of_another_node_is_moved() -> None:
    cores = {name: new_core(table=TWO_NODES, name=name) for name in ("n1", "n2")}
    for number in range(20):
        command = incr(b"k%d" % number)
        leader = TWO_NODES.partitions[home(command)].leader
        for name, core in cores.items():
            assert execute(core, command) == [1 if name == leader else Refusal.MOVED]
    assert {status_of(core)["partitions_led"] for core in cores.values()} == {PARTITIONS // 2}


@pytest.mark.parametrize(
    "command",
    [
        *(get(b"k"), set_(b"k"), incr(b"k"), (kv.GET_MANY, (b"k",)), (kv.DELETE_MANY, (b"k",))),
        *(set_many_command((b"k", ONE)), (kv.TTL, b"k"), kv.set_ttl_command(b"k", ttl_ms=5)),
        *((kv.EXISTS, b"k"), kv.delete_command(b"k"), (kv.PERSIST, b"k")),
    ],
    ids=lambda command: commands.COMMANDS[command[0]].name,
)
def test_a_key_of_another_partition_is_invalid(core: DataPlane, command: Command) -> None:
    elsewhere = (home(command) + 1) % PARTITIONS
    assert execute(core, command, **operation_with(command, elsewhere)) == [Refusal.INVALID]
    assert status_of(core)["entries"] == 0


def test_one_key_of_many_in_another_partition_makes_all_invalid(core: DataPlane) -> None:
    others = [b"x%d" % number for number in range(50)]
    stray = next(key for key in others if home(get(key)) != home(get(b"k")))
    for command in (
        set_many_command((b"k", ONE, stray, ONE)),
        (kv.GET_MANY, (b"k", stray)),
        (kv.DELETE_MANY, (b"k", stray)),
    ):
        assert execute(core, command) == [Refusal.INVALID]
    assert status_of(core)["entries"] == 0


@pytest.mark.parametrize(
    "message",
    [
        Reply(CLUSTER, 1, 0, 1, 0, (1,), (None,), ()),
        TableRows(CLUSTER, 1, 0, 9, None),
        Status(CLUSTER, 1, 0, 1, ()),
        ErrorReply(CLUSTER, 1, 0, 1, 1, "no, you"),
    ],
    ids=lambda message: type(message).__name__,
)
def test_an_unexpected_message_gets_a_problem_reply(core: DataPlane, message: Message) -> None:
    problem = reply_to(core, message)
    assert isinstance(problem, ErrorReply)
    assert problem.fault == ErrorCode.UNEXPECTED
    assert type(message).__name__ in problem.text
    assert status_of(core)["protocol_errors"] == 1


def test_a_malformed_frame_gets_a_reply_and_is_logged_once_a_minute(core: DataPlane) -> None:
    error = RemoteProtocolError("x" * 10_000)
    logged = []
    for second in (0, 1, 59, 60, 61):
        core.reject(b"peer", error, later(second))
        logged.append(len(core.log_lines()))
    assert logged == [1, 0, 0, 1, 0]
    core.reject(b"other", error, later(61))
    assert [(level, b"other".hex() in text) for level, text in core.log_lines()] == [("warning", True)]
    problems = core.drain()
    assert [peer for peer, _ in problems] == [b"peer"] * 5 + [b"other"]
    for _, problem in problems:
        assert isinstance(problem, ErrorReply)
        assert problem.fault == ErrorCode.MALFORMED
        assert [decode(frame) for _, frame in frames(problem)] == [problem]
    assert status_of(core, later(61))["protocol_errors"] == 6


# -- replies -----------------------------------------------------------------------------


def test_a_turn_sends_one_reply_to_each_client(core: DataPlane) -> None:
    for number in range(5):
        for peer in (b"a", b"b", b"c"):
            core.receive(peer, request(incr(b"k" + peer), get(b"x"), first=10 * number + 1), START)
    replies = core.drain()
    assert [peer for peer, _ in replies] == [b"a", b"b", b"c"]
    for _, reply in replies:
        assert isinstance(reply, Reply)
        assert reply.numbers == (1, 2, 11, 12, 21, 22, 31, 32, 41, 42)
        assert reply.results == (1, None, 2, None, 3, None, 4, None, 5, None)
    assert core.drain() == []


@pytest.mark.slow
def test_a_long_reply_with_results_and_refusals_is_split(core: DataPlane) -> None:
    wanted = [get(b"x%d" % number) for number in range(limits.OPERATIONS_MAX)]
    for _ in range(8):
        core.receive(b"peer", request(*wanted, destination=77), START)
        core.receive(b"peer", request(*wanted), START)
    parts = [decode(frame) for _, reply in core.drain() for _, frame in frames(reply)]
    assert all(isinstance(part, Reply) for part in parts)
    assert sum(len(part.numbers) for part in parts if isinstance(part, Reply)) == 8 * len(wanted)
    assert sum(len(part.refusals) for part in parts if isinstance(part, Reply)) == 8 * len(wanted)


BIG = limits.VALUE_BYTES_MAX


def flow_token_of(core: DataPlane, *wanted: Command, flow_token: int = 0, now: Instant = START) -> tuple[int, bool]:
    """Return the flow-control token of the reply, and whether all operations were refused as overload."""
    core.receive(b"peer", request(*wanted, flow_token=flow_token), now)
    ((_, reply),) = core.drain()
    assert isinstance(reply, Reply)
    refused = {refusal for _, refusal, _ in reply.refusals}
    assert refused <= {Refusal.OVERLOADED}
    return reply.flow_token, bool(refused)


def fill_up(core: DataPlane) -> int:
    """Exceed the limit of unread replies of a client; return the last flow-control token before the refusal."""
    execute(core, set_(b"big", bytes(BIG)))
    last = 0
    for _ in range(limits.UNREAD_REPLY_BYTES_MAX // BIG + 5):
        flow_token, refused = flow_token_of(core, get(b"big"))
        if refused:
            return last
        last = flow_token
    raise AssertionError("a client may leave everything unread")


def test_a_client_that_does_not_read_is_refused_until_it_does(core: DataPlane) -> None:
    last = fill_up(core)
    for guess in (0, 1, last + 2, last ^ 2):
        assert flow_token_of(core, get(b"big"), incr(b"n"), flow_token=guess)[1]
    assert execute(core, get(b"n"), peer=b"other") == [None], (
        "refused operations are not executed, and others are served"
    )
    assert not flow_token_of(core, get(b"big"), flow_token=last)[1]


def test_a_silent_overloaded_client_is_removed(core: DataPlane) -> None:
    fill_up(core)
    core.tick(later(60))
    assert flow_token_of(core, get(b"big"), now=later(60))[1]
    core.tick(later(200))
    assert not flow_token_of(core, get(b"big"), now=later(200))[1]


def test_an_overloaded_client_gets_no_table(core: DataPlane) -> None:
    last = fill_up(core)
    core.receive(b"peer", FetchTable(CLUSTER, 0, 0, 0), START)
    assert core.drain() == []
    flow_token_of(core, get(b"n"), flow_token=last)
    assert isinstance(reply_to(core, FetchTable(CLUSTER, 0, 0, 0)), TableRows)


def test_a_result_that_exceeds_a_message_is_refused_as_too_large(core: DataPlane) -> None:
    execute(core, set_(b"{t}a", bytes(BIG)), set_(b"{t}b", bytes(BIG)))
    assert execute(core, (kv.GET_MANY, (b"{t}a", b"{t}b"))) == [Refusal.TOO_LARGE]
    assert len(execute(core, (kv.GET_MANY, (b"{t}a",)))[0][0]) == BIG + 8


def test_one_request_cannot_exceed_the_limit_of_unread_replies(core: DataPlane) -> None:
    execute(core, set_(b"big", bytes(BIG)))
    count = limits.UNREAD_REPLY_BYTES_MAX // BIG
    results = execute(core, *[get(b"big")] * (3 * count))
    sent = sum(len(result) for result in results if isinstance(result, bytes))
    assert sent <= limits.UNREAD_REPLY_BYTES_MAX + 2 * BIG


# -- table and status --------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cluster", "version", "is_sent"),
    [(b"", 0, True), (b"", 1, True), (CLUSTER, 0, True), (CLUSTER, 1, False), (CLUSTER, 2, False)],
)
def test_the_table_is_sent_to_clients_with_an_older_one(
    core: DataPlane, cluster: bytes, version: int, is_sent: bool
) -> None:
    rows = reply_to(core, FetchTable(cluster, 0, 0, version))
    assert isinstance(rows, TableRows)
    if is_sent:
        ((_, frame),) = frames(rows)
        received = decode(frame)
        assert isinstance(received, TableRows)
        assert Table.from_wire(received.table) == TABLE
    else:
        assert rows.table is None


def test_each_key_of_a_get_is_a_hit_or_a_miss(core: DataPlane) -> None:
    many = (kv.GET_MANY, (b"{k}1", b"{k}2", b"{k}3"))
    execute(core, set_(b"{k}1"), get(b"{k}1"), get(b"{k}2"), many, (kv.EXISTS, b"{k}1"))
    assert (status_of(core)["hits"], status_of(core)["misses"]) == (2, 3)


def test_the_gets_of_transactions_are_hits_and_misses_too(core: DataPlane) -> None:
    execute(core, set_(b"{k}1"), (VERSIONED[kv.GET], b"{k}1"), (VERSIONED[kv.GET_MANY], (b"{k}1", b"{k}2", b"{k}3")))
    assert (status_of(core)["hits"], status_of(core)["misses"]) == (2, 2)


def test_the_status_has_all_facts(core: DataPlane) -> None:
    execute(core, set_(b"k"), set_(b"l", ttl_ms=500), get(b"k"))
    status = status_of(core, later(7.9))
    assert status.pop("memory_bytes") == status.pop("kept_key_bytes") > 2 * record_bytes(b"k", NEW + ONE)
    assert status.pop("log_bytes") > 0
    assert status.pop("unread_bytes") > 0
    counts = {"partitions_led": PARTITIONS, "partitions_held": PARTITIONS, "entries": 2, "operations": 3, "requests": 1}
    assert status == {
        **counts,
        "replicas_diverged": 0,
        **dict.fromkeys(("diverged_partitions", "stalled_partitions", "unleased_partitions"), ""),
        **dict.fromkeys(("moved", "reads_confirmed", "direct_reads", "protocol_errors", "expired", "evicted"), 0),
        **dict.fromkeys(("partitions_under_replicated", "uncommitted_bytes", "snapshots_sent", "snapshots_taken"), 0),
        **dict.fromkeys(("replicas_filling", "replicas_to_send", "bytes_to_send", "snapshot_bytes_sent"), 0),
        **dict.fromkeys(("move_bytes_per_s", "repair_bytes_per_s"), 0),
        **dict.fromkeys(("writes_slowed", "catch_ups_restarted", "replicas_out_of_sync"), 0),
        "replicas_max": limits.PARTITIONS_MAX,
        "restore_percent": 115,
        "policy": "refuse",
        **dict.fromkeys(("cache_bytes", "queue_bytes", "kept_percent", "evicted_marked"), 0),
        "hits": 1,
        **dict.fromkeys(("misses", "consumes_waiting", "watches_waiting", "health_listings"), 0),
        **dict.fromkeys(("transactions_prepared", "transactions_oldest_s"), 0),
        "max_entries": 0,
        **dict.fromkeys(("max_memory_bytes", "subscriptions", "slow_subscribers", "consume_bytes", "delayed_bytes"), 0),
    }


# -- expiry ------------------------------------------------------------------------------


def test_keys_expire_without_being_read(core: DataPlane) -> None:
    execute(core, set_(b"k", ttl_ms=100), set_(b"l", ttl_ms=200), set_(b"m"))
    core.tick(later(0.099))
    assert status_of(core, later(0.099))["entries"] == 3
    core.tick(later(0.1))
    status = status_of(core, later(0.1))
    assert (status["entries"], status["expired"]) == (2, 1)
    core.tick(later(1))
    assert status_of(core, later(1))["entries"] == 1
    assert status_of(core, later(1))["memory_bytes"] == record_bytes(b"m", NEW + ONE)
    assert core.next_deadline() == inf


@pytest.mark.parametrize(
    ("command", "result"),
    [
        (get(b"k"), None),
        ((kv.EXISTS, b"k"), False),
        ((kv.TTL, b"k"), -2),
        ((kv.GET_MANY, (b"k", b"k")), (None, None)),
    ],
    ids=lambda value: str(value)[:20],
)
def test_reading_an_expired_key_expires_it_first(core: DataPlane, command: Command, result: object) -> None:
    execute(core, set_(b"k", ttl_ms=100))
    assert execute(core, command, now=later(0.099)) != [result]
    assert execute(core, command, now=later(0.1)) == [result]
    status = status_of(core, later(0.1))
    assert (status["expired"], status["entries"]) == (1, 0)
    core.tick(later(5))
    assert status_of(core, later(5))["expired"] == 1, "the timer finds no expired key"


def test_a_scan_omits_expired_keys(core: DataPlane) -> None:
    execute(core, set_(b"k", ttl_ms=100))
    scan = operation_with(scan_command(b""), home(get(b"k")))
    assert execute(core, get(b"k"), now=later(0.099), **scan)[0][1][0][3] == (b"k",)
    assert execute(core, get(b"k"), now=later(0.1), **scan)[0][1] == ()


def test_the_deadline_is_the_next_expiry_or_a_second(core: DataPlane) -> None:
    assert core.next_deadline() == inf
    execute(core, set_(b"far", ttl_ms=3_600_000))
    assert core.next_deadline() == START.seconds + 1
    execute(core, set_(b"near", ttl_ms=250))
    assert core.next_deadline() == START.seconds + 0.25
    core.tick(later(0.1))
    assert core.next_deadline() == pytest.approx(START.seconds + 0.25)
    core.tick(later(0.25))
    assert core.next_deadline() == START.seconds + 1.25


@pytest.mark.slow
def test_many_expiries_are_spread_over_turns(core: DataPlane) -> None:
    execute(core, *[set_(b"k%d" % number, ttl_ms=10) for number in range(1_200)])
    left = []
    while (deadline := core.next_deadline()) < inf:
        assert deadline <= START.seconds + 1
        core.tick(later(1))
        left.append(status_of(core, later(1))["entries"])
    assert left == sorted(left, reverse=True)
    assert len(left) > 1
    assert (left[-1], status_of(core, later(1))["expired"]) == (0, 1_200)


def test_reads_and_writes_expire_the_same_keys_if_the_clock_goes_back(core: DataPlane) -> None:
    execute(core, set_(b"{t}k", ttl_ms=100))
    execute(core, set_(b"{t}other"), now=later(1))
    back = Instant(START.seconds + 2, START.unix_ms)
    seen, created = execute(core, get(b"{t}k"), kv.set_command(b"{t}k", ONE, flags=kv.NX), now=back)
    assert (seen is None) is created


# -- memory ------------------------------------------------------------------------------


def test_lru_evicts_the_oldest_key_of_all_partitions() -> None:
    core = new_core(MemoryLimits(max_entries=4, policy="lru"))
    names = [b"k%d" % number for number in range(5)]
    assert len({home(get(name)) for name in names}) > 1
    execute(core, *map(set_, names[:4]))
    execute(core, get(names[0]))
    assert execute(core, set_(names[4])) == [True]
    assert [name for name in names if execute(core, (kv.EXISTS, name)) == [True]] == [
        *(names[0], names[2], names[3], names[4])
    ]
    status = status_of(core)
    assert (status["entries"], status["evicted"], status["expired"]) == (4, 1, 0)


def test_a_write_refused_for_memory_changes_nothing() -> None:
    core = new_core(MemoryLimits(max_entries=2))
    execute(core, set_(b"a"), set_(b"b"))
    before = status_of(core)
    assert execute(core, set_(b"c"), incr(b"c"), get(b"c"), get(b"a"))[:3] == [
        *(Refusal.OUT_OF_MEMORY, Refusal.OUT_OF_MEMORY, None)
    ]
    after = status_of(core)
    assert (after["entries"], after["memory_bytes"], after["evicted"]) == (2, before["memory_bytes"], 0)
    execute(core, kv.delete_command(b"a"))
    assert execute(core, set_(b"c")) == [True]
