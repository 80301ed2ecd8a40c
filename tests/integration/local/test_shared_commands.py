"""Another process finds in shared memory only what the node would answer, after each row of the table of commands.

The node is a data plane in this process. So its time is simulated, and it can log the commands that no client may send.
"""

import ast
import math
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

import pytest

from gimmal.client.local.sharing import offering_records
from gimmal.node.data.memory import MemoryLimits
from gimmal.store import keys as kv
from gimmal.store.cache import SET_CACHE
from gimmal.store.transactions.commands import ID_BYTES, PREPARE, prepare_command
from gimmal.system.shared_memory import CAN_SHARE_MEMORY
from gimmal.system.shared_records import ABSENT
from gimmal.wire.commands import COMMANDS, Spec
from gimmal.wire.messages import Request
from tests.examples import KEYS, SHARD, command_of, name_of, specs
from tests.harness.cluster.data_planes import CLUSTER, ONE, TWO_NODES, DataPlanes
from tests.harness.cluster.plane_turns import new_plane
from tests.unit.test_conformance import HOME, OF_KEYS, Target, naming

pytestmark = pytest.mark.skipif(not CAN_SHARE_MEMORY, reason="this system shares no memory")

READER = """
import ast, os, sys
from gimmal.client.local.sharing import find_records
for line in sys.stdin:
    store, cluster, reads = ast.literal_eval(line)
    table = find_records(store, os.getppid())
    print([table.find(key, at_s) if table.is_usable(cluster, at_s) else None for key, at_s in reads], flush=True)
"""

_store_ids = map(str, count())


@pytest.fixture(scope="module")
def reader() -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-c", READER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        yield process


class Store(Target):
    """A single node that shares its records with `reader`."""

    def __init__(self, reader: subprocess.Popen[str], limits: MemoryLimits | None = None) -> None:
        self.reader, self.id, self.planes = reader, next(_store_ids), DataPlanes("n1")
        self.plane = self.planes.planes["n1"] = new_plane("n1", limits, Random(1), self.planes.instant())

    @contextmanager
    def running(self) -> Iterator["Store"]:
        with offering_records(self.id) as self.plane.shared_records:
            self.planes.adopt()
            yield self

    def cluster(self) -> bytes:
        return CLUSTER

    def deliver(self, request: Request, number: int) -> Any:
        self.plane.receive(b"peer", request, self.planes.instant())
        self.planes.settle()
        return self.planes.replies.pop(number, "nothing")

    def find(self, keys: Sequence[bytes], after_s: float = 0.0) -> list[bytes | None]:
        """Return what the other process finds now, or later if the node does nothing until then."""
        assert self.reader.stdout is not None
        print(
            (self.id, CLUSTER, [(key, self.planes.now + after_s) for key in keys]), file=self.reader.stdin, flush=True
        )
        return list(ast.literal_eval(self.reader.stdout.readline()))

    def state_of(self, keys: Sequence[bytes]) -> list[object]:
        state, locks = self.engine.keys, self.engine.locks
        return [
            (state.records.get(key), state.expires_at_ms.get(key), key in state.cache, key in locks) for key in keys
        ]

    def check(self, keys: Sequence[bytes]) -> None:
        state = self.engine.keys
        for key, found in zip(keys, self.find(keys), strict=True):
            if found is not None:
                assert key not in self.engine.locks, f"{key!r} is locked"
                assert found == state.records.get(key, ABSENT), f"{key!r} is stale"
            if key in state.expires_at_ms:
                left_s = (state.expires_at_ms[key] - self.planes.instant().unix_ms) / 1000
                assert self.find([key], left_s / 1.01) == [None], f"{key!r} outlives its expiry by a fast clock"


def check_row(spec: Spec, reader: subprocess.Popen[str], seed: int, *, is_followed: bool = True) -> None:
    """Read all keys, and apply random commands of a row until one changes or locks a key. Then check what is shared."""
    is_on_keys, rng = spec.part is kv.PART or spec.part is COMMANDS[PREPARE].part, Random(seed)
    with Store(reader).running() as store:
        store.prepare()
        components = store.plane.serving.components
        if not is_followed and components.shared_reads is not None:
            components.followers[spec.code].remove(components.shared_reads)
        keys = *KEYS, SHARD + b"locked", SHARD + b"present"
        store.send((kv.GET_MANY, keys))
        assert None not in store.find([*KEYS, SHARD + b"present"])
        directed = [command for command in store.directed if command[0] == spec.code]
        if spec.code == PREPARE:  # few random ones succeed
            steps = (kv.set_command(KEYS[0], ONE),)
            directed.append(prepare_command(rng.randbytes(ID_BYTES), steps, coordinator=HOME, hold_ms=1_000))
        must_change, before = spec in OF_KEYS, store.state_of(keys)
        for _ in range(2_000 if must_change else 100 if is_on_keys else 5):
            command = directed.pop() if directed else command_of(spec, rng, store.known)
            store.arrive(spec, command, "alone")
            if store.state_of(keys) != before:
                break
        else:
            assert not must_change, f"no example of {spec.name!r} changes a key: it is not tested"
        with naming(spec, command):
            store.check(keys)


@pytest.mark.parametrize("spec", [spec for spec in specs() if spec.is_write or spec.is_internal], ids=name_of)
def test_the_next_read_sees_each_kind_of_write(
    spec: Spec, reader: subprocess.Popen[str], request: pytest.FixtureRequest
) -> None:
    for seed in range(20 if request.config.getoption("--full") else 1):
        check_row(spec, reader, seed)


@pytest.mark.parametrize("spec", [COMMANDS[code] for code in (PREPARE, kv.DELETE)], ids=name_of)
def test_a_write_that_does_not_drop_its_keys_is_detected(spec: Spec, reader: subprocess.Popen[str]) -> None:
    with pytest.raises(AssertionError, match=r"is locked|is stale"):
        check_row(spec, reader, 0, is_followed=False)


def test_a_key_expires_for_readers_even_if_the_node_stalls(reader: subprocess.Popen[str]) -> None:
    with Store(reader).running() as store:
        _, record = store.planes.call("n1", kv.set_command(b"key", ONE, ttl_ms=500), (kv.GET, b"key"))
        assert store.find([b"key"], after_s=0.4) == [record]
        assert store.find([b"key"], after_s=0.5) == [None]
        store.planes.run(0.7)
        assert store.find([b"key"]) == [ABSENT]


@pytest.mark.parametrize(
    ("limits", "code"), [(MemoryLimits(max_entries=5), SET_CACHE), (MemoryLimits(max_entries=5, policy="lru"), kv.SET)]
)
def test_readers_see_evictions_and_their_hits_count_as_use(
    limits: MemoryLimits, code: int, reader: subprocess.Popen[str]
) -> None:
    with Store(reader, limits).running() as store:
        keys = [b"hot", *(b"%d" % number for number in range(20))]
        records = []
        for key in keys:
            _, *arguments = kv.set_command(key, ONE)
            records.append(store.planes.call("n1", (code, *arguments), (kv.GET, key))[-1])
            assert store.find([b"hot"]) == records[:1]
        assert store.find(keys) == [records[0], *[ABSENT] * 16, *records[-4:]]


@pytest.mark.parametrize("event", ["a second node", "no registration", "no lease"])
def test_only_a_lone_node_that_serves_shares_records(event: str, reader: subprocess.Popen[str]) -> None:
    with Store(reader).running() as store:
        planes = store.planes
        planes.call("n1", (kv.GET, b"key"))
        assert store.find([b"key"]) == [ABSENT]
        if event == "a second node":
            planes.table = replace(planes.table, version=planes.table.version + 1, nodes=TWO_NODES.nodes)
            planes.adopt()
        elif event == "no registration":
            store.plane.adopt(planes.table, 0, planes.instant())
        else:
            store.plane.on_lease(-math.inf)
        assert store.find([b"key"]) == [None]
        planes.call("n1", (kv.GET, b"key"))
        assert store.find([b"key"]) == [None]
