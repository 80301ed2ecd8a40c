"""A job that enqueues its parts in pages enqueues each one once, through faults and through a restore."""

import os
import signal
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from gimmal.cli import main
from gimmal.testing import LocalCluster
from tests.integration.stopping import KILL
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker.fan_out import ALLOWED, app, fan_out, note_death, part
from tests.integration.worker.workers import Worker

pytestmark = pytest.mark.slow

DEATHS = 100


class Scene:
    """The job on a cluster, and its workers. These have one process each, and the default settings."""

    def __init__(self, stack: ExitStack, cluster: LocalCluster, directory: Path, *, parts: int, page_size: int) -> None:
        self._stack, self._directory, self._parts = stack, directory, parts
        self._dying = list(range(0, parts, parts // DEATHS))
        self._workers: list[Worker] = []
        self.use(cluster)
        app.db.set(ALLOWED, 0)
        self._id = fan_out.enqueue(parts, page_size, self._dying)

    def use(self, cluster: LocalCluster) -> None:
        self.cluster = self._stack.enter_context(cluster)
        app.url = f"gimmal://{cluster.seeds}?timeout={PATIENCE_S}"
        self._stack.enter_context(app.db)

    def start_worker(self) -> Worker:
        url = f"gimmal://{self.cluster.seeds}"
        worker = self._stack.enter_context(Worker(self._directory, url, "tests.integration.worker.fan_out"))
        worker.wait_for("process ready")
        self._workers.append(worker)
        return worker

    def done(self) -> int:
        """Return how many parts are enqueued. The job must not have ended."""
        status = fan_out.status(self._id)
        assert status.state in ("waiting", "delayed", "retrying", "running"), status
        return int(status.checkpoint.get("done", 0))

    def wait_for(self, parts: int) -> None:
        wait_until(lambda: self.done() >= parts, f"{parts} parts are enqueued", 4 * PATIENCE_S)

    def holder(self) -> tuple[Worker, int]:
        """Return the worker that runs the job, and the id of its process."""
        while not (running := fan_out.queue.peek(status="running")):
            self.done()
        pid = int(str(running[0].consumer).rpartition("-")[2])
        return next(one for one in reversed(self._workers) if f"[{pid}] process ready" in one.log), pid

    def finish_and_check(self) -> None:
        def unfinished() -> int:
            groups = [counts for queue in app.db.queues() for counts in queue.groups.values()]
            return sum(counts[state] for counts in groups for state in ("pending", "delayed", "in_progress"))

        app.db.set(ALLOWED, self._parts)
        wait_until(lambda: fan_out.status(self._id).state == "completed", "the job is completed", 4 * PATIENCE_S)
        wait_until(lambda: note_death.queue.stats()["completed"] >= DEATHS, "all deaths are noted", 10 * PATIENCE_S)
        wait_until(lambda: not unfinished(), "all queues are empty", 4 * PATIENCE_S, every_s=0.2)
        app.db.delete(ALLOWED)
        expected = {(f"fan.{'dead' if one in self._dying else 'applied'}:{one}", 1) for one in range(self._parts)}
        assert sorted(app.db.get_many(app.db.scan()).items() ^ expected)[:20] == []
        assert sorted(letter.payload["number"] for letter in part.queue.dead_letters(1_000)) == self._dying
        assert sum(counts["dead_letter"] for queue in app.db.queues() for counts in queue.groups.values()) == DEATHS
        assert not any(queue.retained for queue in app.db.queues())


def sigterm(scene: Scene) -> None:
    worker, _ = scene.holder()
    assert worker.stop() == 0
    assert "has stopped at a checkpoint" in worker.log
    scene.start_worker()


def sigkill(scene: Scene) -> None:
    worker, pid = scene.holder()
    os.kill(pid, KILL)
    worker.process.kill()
    scene.start_worker()


def frozen_worker(scene: Scene) -> None:
    """It wakes up when the other worker has enqueued the page at which it was."""
    worker, pid = scene.holder()
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(lambda: scene.holder()[1] != pid, "the other worker has the job", 4 * PATIENCE_S, every_s=0.2)
        scene.wait_for(app.db.get(ALLOWED))
    finally:
        os.kill(pid, signal.SIGCONT)
    worker.wait_for(r"job fan_out \S+ has lost its lease|lease lost: .* 'fan.fan_out'")  # or it times out first


def _kill_leader(cluster: LocalCluster, queue: str) -> None:
    cluster.kill(node := cluster.leader_of_queue(queue))
    app.db.queue(queue).stats()  # returns when there is a new leader
    cluster.start(node)
    cluster.wait_healthy()


def killed_leader_of_the_job(scene: Scene) -> None:
    _kill_leader(scene.cluster, "fan.fan_out")


def killed_leader_of_the_parts(scene: Scene) -> None:
    _kill_leader(scene.cluster, "fan.part")


@pytest.mark.on_request
@pytest.mark.timeout(1800)
def test_each_part_takes_effect_once_through_faults(tmp_path: Path, report: Callable[[str], None], full: bool) -> None:
    """Each fault has its share of the parts, and begins when the first page of that share has committed."""
    parts, page_size, sigterms, sigkills = (100_000, 50, 10, 12) if full else (2_000, 4, 1, 1)
    faults = [frozen_worker, killed_leader_of_the_job, killed_leader_of_the_parts]
    faults += [sigterm] * sigterms + [sigkill] * sigkills
    Random().shuffle(faults)
    share, begun_at = parts // (len(faults) + 1), []
    with ExitStack() as stack:
        scene = Scene(stack, LocalCluster(3), tmp_path, parts=parts, page_size=page_size)
        scene.start_worker()
        scene.start_worker()
        for turn, fault in enumerate(faults):
            app.db.set(ALLOWED, (turn + 1) * share)
            scene.wait_for(turn * share + 1)
            begun_at.append(scene.done())
            print(fault.__name__, "at", begun_at[-1])
            fault(scene)
            scene.wait_for((turn + 1) * share)
        scene.finish_and_check()
    report(f"{parts - DEATHS:,} parts and {DEATHS} deaths took effect once, with {Counter(f.__name__ for f in faults)}")
    report(f"the faults began at {begun_at}; the job waits only at multiples of {share}")


def test_a_backup_from_the_middle_is_restored_and_the_job_ends(tmp_path: Path) -> None:
    """The job and its parts keep committing up to the backup. The restore goes to a new cluster."""
    file = str(tmp_path / "backup")
    with ExitStack() as stack:
        scene = Scene(stack, LocalCluster(1, partitions=16), tmp_path, parts=1_000, page_size=10)
        worker = scene.start_worker()
        app.db.set(ALLOWED, 900)
        scene.wait_for(200)
        assert main(["backup", file, "--seeds", scene.cluster.seeds]) == 0
        assert worker.stop() == 0
        scene.use(LocalCluster(1, partitions=16))
        assert main(["restore", file, "--seeds", scene.cluster.seeds]) == 0
        assert 200 <= scene.done() <= 900
        scene.start_worker()
        scene.finish_and_check()
