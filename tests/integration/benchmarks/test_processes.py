"""The benchmarks run loads in several processes, and leave no cgroup behind."""

import asyncio
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from benchmarks.harness.metrics import Round
from benchmarks.harness.rounds import run_round
from benchmarks.harness.rows import Load, Session, System, WrongReplyError
from benchmarks.keys.clients import gimmal_keys
from benchmarks.keys.loads import Calls
from benchmarks.keys.processes import Processes
from benchmarks.scale.cgroups import Share, why_no_limits
from benchmarks.servers import Gimmal, Servers
from gimmal.client import parameters
from gimmal.testing import LocalCluster
from tests.integration.read_ports import reads_of
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")]

LIMITS_A_PROCESS = """
import sys
from benchmarks.scale.cgroups import Share, limited
with limited([int(sys.argv[1])], Share(3_000, 25_000)) as (group,):
    print(group, flush=True)
    sys.stdin.read()
"""


def measure(load: Processes, servers: Servers) -> Round:
    async def run() -> Round:
        async with AsyncExitStack() as stack:
            await load.open(Session("row", System("gimmal", Gimmal(), gimmal_keys), servers, stack, True))
            return await run_round(load, servers, 0.05)

    return asyncio.run(run())


@pytest.mark.parametrize("tasks", [0, 5])
def test_each_process_writes_keys_of_its_own(tasks: int) -> None:
    load = Processes(each=Calls(tasks=tasks, write_every=1, key_count=100), count=2)
    with LocalCluster(1, partitions=16) as cluster, cluster.connect() as client:
        assert measure(load, Servers([], url=f"gimmal://{cluster.seeds}")).operations >= 2
        assert client.count() == 200
    assert not any(Path(f"/proc/{pid}").exists() for pid in load.client_pids)


def test_reads_are_direct_before_the_first_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        parameters, "DIRECT_READ_WAIT_S", PATIENCE_S
    )  # a node without CPU time must not pass for one that hangs
    with LocalCluster(network_faults=False) as cluster, cluster.connect(timeout=2 * PATIENCE_S) as client:
        monkeypatch.setattr("benchmarks.keys.clients.connect_gimmal", AsyncMock(return_value=client))
        session = Session("row", System("gimmal", Gimmal(), gimmal_keys), Servers([]), AsyncExitStack(), True)
        asyncio.run(Calls(write_every=10, key_count=1_000).open(session))
        wait_until(lambda: list(reads_of(client).problems().values()) == ["", "", ""], "each read port is connected")


class LosesAWrite(Load):
    async def run(self, seconds: float) -> int:
        return 1

    async def verify(self) -> None:
        raise WrongReplyError("a key", 1, 2)


def test_a_wrong_reply_in_a_process_fails_the_round() -> None:
    with pytest.raises(ChildProcessError):
        measure(Processes(each=LosesAWrite(), count=2), Servers([]))


@pytest.mark.parametrize("end", [None, signal.SIGINT, signal.SIGKILL])
def test_a_limit_is_lifted_and_its_group_removed_however_the_benchmark_ends(end: signal.Signals | None) -> None:
    if obstacle := why_no_limits(Share(3_000, 25_000)):
        pytest.skip(obstacle)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as node:
        groups = Path(f"/proc/{node.pid}/cgroup")
        before = groups.read_text()
        command = [sys.executable, "-c", LIMITS_A_PROCESS, str(node.pid)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as benchmark:
            assert benchmark.stdout is not None
            group = Path(benchmark.stdout.readline().strip())
            assert (group / "cgroup.procs").read_text().split() == [str(node.pid)]
            if end is not None:
                benchmark.send_signal(end)
            benchmark.communicate()  # the keeper has the same output, so this waits for it too
        assert not group.exists()
        assert groups.read_text() == before
