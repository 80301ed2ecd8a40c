"""The sizes of the uses, and the pace that puts a use in the middle of its work when the test kills a node.

A use loops over `steps`. After a third of them it creates the file `ready` in its directory, and waits. The test then
lets it continue, and kills the node. The last third starts only after the kill. A use waits by locking a file that the
test has locked, so it needs no CPU time meanwhile.
"""

import asyncio
import base64
import fcntl
import os
import time
from pathlib import Path
from random import Random

SIZE = int(os.environ.get("SCENARIO_SIZE", "2000"))
"""Jobs that are due at once, or keys to invalidate."""

RECEIVERS = max(2, SIZE // 20)
PAYLOAD = base64.b64encode(Random(0).randbytes(7_500)).decode()  # 10 KB; random, because some packages compress it
STEPS = 30
PATIENCE_S = 60.0


def _wait_before(step, count):
    if step == count // 3:
        Path("ready").touch()
    if gate := {count // 3: "continue", 2 * count // 3: "killed"}.get(step):
        with Path(gate).open("a") as file:
            fcntl.flock(file, fcntl.LOCK_SH)


def steps(count=STEPS):
    for step in range(count):
        _wait_before(step, count)
        yield step


async def async_steps(count=STEPS):
    for step in range(count):
        await asyncio.to_thread(_wait_before, step, count)
        yield step


def wait_until(condition):
    give_up_at = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < give_up_at, "waited in vain"
        time.sleep(0.2)


def record(number, payload):
    """Note that a job has run or a message has arrived. A file works from any process, and is not the tested store."""
    assert payload == PAYLOAD
    with Path("recorded").open("a") as file:
        file.write(f"{number}\n")
    return number


def recorded():
    return sorted(map(int, Path("recorded").read_text().split())) if Path("recorded").exists() else []


def wait_for_records(count):
    """Wait as long as there is progress."""
    while (seen := len(set(recorded()))) < count:
        wait_until(lambda: len(set(recorded())) > seen)


def assert_each_ran_once(count=STEPS):
    wait_for_records(count)
    assert recorded() == list(range(count)), recorded()
