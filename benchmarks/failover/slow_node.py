"""One node of three is slow, in gimmal and in JetStream. Both have three replicas, and sync each write.

Each trial is a process with a new cluster. One with packet loss has its own network namespace, so that its firewall
rules concern nothing else. That needs `unshare`, `ip` and `nft`. `strace` delays the syncs of JetStream.
"""

import asyncio
import json
import math
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.failover.steady_load import KEYS, RATE, median_ms, write_steadily
from benchmarks.harness.report import verdict
from benchmarks.processes import LOOPBACK, python_call, spawn
from benchmarks.servers import NODES, JetStream, NotInstalledError, find_program
from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster

GIMMAL, JETSTREAM = "gimmal", "JetStream"
HEALTHY_S, REACTION_S, TIMED_S, AFTER_KILL_S = 3.0, 10.0, 8.0, 6.0
SLOWDOWN_MAX = 3
STREAMS = 6
CPU_PERIOD_S = 0.1
TIMEOUT_S = 30.0
NATS_SOURCES = "get it from Debian 13 or https://github.com/nats-io/nats-server/releases"

LEGEND = f"""\
A client starts {RATE} writes per second. Times are medians: before the fault, and from {REACTION_S:g} s after it began.
"Its keys" are those that the slow node led. Then a healthy node of gimmal is killed: the last columns have the longest
write after that, and the confirmed writes that were lost. Each row is one trial.

Target: {SLOWDOWN_MAX} times the healthy median, both for its keys and for the others."""


class Fault(NamedTuple):
    """What is wrong with the node. Packets are lost in each direction."""

    sync_s: float = 0.0
    cpu_percent: int = 100
    loss_percent: int = 0
    hits_meta_leader: bool = True  # in gimmal; that is the worst case


FAULTS = {
    "syncs of 50 ms": Fault(sync_s=0.05),
    "syncs of 200 ms": Fault(sync_s=0.2),
    "10 % of a CPU": Fault(cpu_percent=10),
    "15 % packet loss": Fault(loss_percent=15),
    "15 % packet loss, not at the meta leader": Fault(loss_percent=15, hits_meta_leader=False),
}


class Result(NamedTuple):
    """One trial, as `LEGEND` describes it. Only gimmal has the last two fields."""

    fault: str
    system: str
    healthy_ms: float
    its_keys_ms: float
    other_keys_ms: float
    failed: int
    after_kill_s: float | None = None
    lost: int | None = None

    @property
    def is_sound(self) -> bool:
        """Whether writes resumed after the kill, and none was lost."""
        return not self.lost and self.after_kill_s != math.inf

    def line(self) -> dict[str, object]:
        """Return the line of the table."""
        is_met = max(self.its_keys_ms, self.other_keys_ms) <= SLOWDOWN_MAX * self.healthy_ms and self.is_sound
        return {
            "fault": f"{self.system}, {self.fault}",
            "healthy": f"{self.healthy_ms:.1f} ms",
            "its keys": f"{self.its_keys_ms:.1f} ms",
            "other keys": f"{self.other_keys_ms:.1f} ms",
            "failed": self.failed,
            "met?": verdict(is_met=is_met) if self.system == GIMMAL else "-",
            "after a kill": "-" if self.after_kill_s is None else f"{self.after_kill_s:.2f} s",
            "lost": "-" if self.lost is None else self.lost,
        }


class Victim(NamedTuple):
    """The node that gets the fault. `leads` says whether it leads the key of a write's number before that."""

    pid: int
    leads: Callable[[int], bool]
    slow_disk: Callable[[float], object]


def run_all() -> list[Result]:
    """Run each fault with both systems. A trial that lacks a program is left out, with a message."""
    results = []
    for title, fault in FAULTS.items():
        for system in (GIMMAL, JETSTREAM) if fault.hits_meta_leader else (GIMMAL,):
            try:
                command = [*_prefix(system, fault), *python_call(__name__, "print_trial", system, title)]
            except NotInstalledError as error:
                print(f"{system}, {title}: not measured, because it needs {error}", file=sys.stderr)
                continue
            results.append(Result(*json.loads(subprocess.check_output(command))))
            print(results[-1], file=sys.stderr)
    return results


def _prefix(system: str, fault: Fault) -> list[str]:
    """Return the command within which a trial runs. Raises `NotInstalledError`."""
    if system == JETSTREAM:
        version = subprocess.check_output([find_program("nats-server"), "--version"], text=True)
        if tuple(map(int, re.findall(r"\d+", version))) < (2, 10):
            raise NotInstalledError(f"nats-server 2.10 or newer to sync each write: {NATS_SOURCES}")
        if fault.sync_s:
            find_program("strace")
    if not fault.loss_percent:
        return []
    find_program("nft")
    script = f'{find_program("ip")} link set lo up && exec "$@"'
    prefix = [find_program("unshare"), "--map-root-user", "--net", "sh", "-c", script, "sh"]
    if subprocess.run([*prefix, "true"], check=False).returncode:
        raise NotInstalledError("the permission to create a network namespace")
    return prefix


def print_trial(system: str, title: str) -> None:
    """Run one trial in this process, and print its result as JSON."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers as after Ctrl-C
    with ExitStack() as stack:
        print(json.dumps(asyncio.run((_with_gimmal if system == GIMMAL else _with_jetstream)(stack, title))))


async def _with_gimmal(stack: ExitStack, title: str) -> Result:
    cluster = stack.enter_context(LocalCluster(data_dir=True))
    cluster.wait_balanced()
    roles = {name: ask_status(address, TIMEOUT_S)["meta_role"] for name, address in cluster.addresses.items()}
    slow, killed, _ = sorted(roles, key=lambda name: (roles[name] == "leader") != FAULTS[title].hits_meta_leader)
    leaders = [cluster.leader_of(f"{{{tag}}}") for tag in range(KEYS)]
    victim = Victim(cluster.pids[slow], lambda number: leaders[number % KEYS] == slow, partial(cluster.slow_disk, slow))
    confirmed: list[str] = []
    async with cluster.connect_async(timeout=TIMEOUT_S) as client:

        async def write(number: int) -> None:
            await client.set(key := f"{{{number % KEYS}}}:{time.monotonic_ns()}", number)
            confirmed.append(key)

        result = await _measure(stack, GIMMAL, title, victim, write)
        cluster.kill(killed)
        after_kill_s = max(one.took_s for one in await write_steadily(write, AFTER_KILL_S))
        return result._replace(after_kill_s=after_kill_s, lost=len(confirmed) - len(await client.get_many(confirmed)))


async def _with_jetstream(stack: ExitStack, title: str) -> Result:
    import nats  # noqa: PLC0415 - the other trials do without it

    servers = JetStream(syncs_writes=True).start(stack)
    async with AsyncExitStack() as connections:

        async def connect(index: int, timeout_s: float) -> Any:
            client = await nats.connect(f"nats://{LOOPBACK}:{servers.ports[index]}")
            connections.push_async_callback(client.close)
            return client.jetstream(timeout=timeout_s)

        admin, leaders = await connect(0, 1.0), list[int]()
        async with asyncio.timeout(60.0):
            while len(leaders) < STREAMS or len(set(leaders)) == 1:
                with suppress(nats.errors.Error):
                    if leader := (await admin.add_stream(name=f"s{len(leaders)}", num_replicas=NODES)).cluster.leader:
                        leaders.append(int(leader))
                await asyncio.sleep(0.1)
        (healthy, _), (slow, _) = Counter(leaders).most_common(2)
        pid, streams = servers.pids[slow], await connect(healthy, TIMEOUT_S)
        victim = Victim(pid, lambda number: leaders[number % len(leaders)] == slow, partial(_delay_syncs, stack, pid))
        return await _measure(
            stack, JETSTREAM, title, victim, lambda number: streams.publish(f"s{number % len(leaders)}", b"x")
        )


async def _measure(
    stack: ExitStack, system: str, title: str, victim: Victim, write: Callable[[int], Awaitable[object]]
) -> Result:
    """Time writes before and during a fault, which lasts until the stack ends."""
    await asyncio.gather(*map(write, range(KEYS)))  # the first write to a partition takes longer
    healthy_ms, fault = median_ms(await write_steadily(write, HEALTHY_S)), FAULTS[title]
    if fault.sync_s:
        victim.slow_disk(fault.sync_s)
    elif fault.loss_percent:
        _drop_packets(victim.pid, fault.loss_percent)
    else:
        stop = threading.Event()
        (thread := threading.Thread(target=_limit_cpu, args=(victim.pid, fault.cpu_percent, stop))).start()
        stack.callback(thread.join)
        stack.callback(stop.set)
    writes = await write_steadily(write, REACTION_S + TIMED_S)
    timed = [one for one in writes if one.at_s >= REACTION_S]
    its_keys_ms = median_ms(one for one in timed if victim.leads(one.number))
    other_keys_ms = median_ms(one for one in timed if not victim.leads(one.number))
    return Result(title, system, healthy_ms, its_keys_ms, other_keys_ms, sum(one.took_s == math.inf for one in writes))


def _delay_syncs(stack: ExitStack, pid: int, delay_s: float) -> None:
    calls = "fsync,fdatasync"
    options = [f"--trace={calls}", f"--inject={calls}:delay_exit={int(1e6 * delay_s)}", f"--output={os.devnull}"]
    spawn(stack, [find_program("strace"), "-fq", *options, f"--attach={pid}"])


def _limit_cpu(pid: int, percent: int, stop: threading.Event) -> None:
    """Let a process run for a part of each period, as the CPU limit of a container does."""
    while not stop.wait(CPU_PERIOD_S * percent / 100):
        os.kill(pid, signal.SIGSTOP)
        time.sleep(CPU_PERIOD_S * (100 - percent) / 100)
        os.kill(pid, signal.SIGCONT)


def _drop_packets(pid: int, percent: int) -> None:
    """Drop packets from and to the ports that a process has now. They are dropped on arrival, unseen by the sender."""
    files, ports = {Path(os.path.realpath(link)).name for link in Path(f"/proc/{pid}/fd").iterdir()}, set()
    for line in "".join(file.read_text() for file in Path(f"/proc/{pid}/net").glob("tcp*")).splitlines():
        _slot, address, *_, inode = line.split()[:10]
        if f"socket:[{inode}]" in files:
            ports.add(int(address.partition(":")[2], 16))
    assert ports, "the server has sockets"
    rules = "".join(f"tcp {end} {ports} numgen random mod 100 lt {percent} drop; " for end in ("sport", "dport"))
    table = f"table ip bench {{ chain loss {{ type filter hook input priority 0; {rules} }}; }}"
    subprocess.run([find_program("nft"), table], check=True)
