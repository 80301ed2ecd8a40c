"""`gimmal worker` with real processes, on a local store."""

import asyncio
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import gimmal
from gimmal.system.posix import IS_POSIX
from gimmal.testing import LocalCluster
from tests.integration.full_node import fill, small_node
from tests.integration.stopping import KILL, ask_to_stop
from tests.integration.waiting import HAS_PROC, PATIENCE_S, state_of, wait_until
from tests.integration.worker import jobs
from tests.integration.worker.workers import Worker, store_in

pytestmark = pytest.mark.slow

Start = Callable[..., Worker]


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with store_in(tmp_path_factory.mktemp("state")) as store:
        jobs.app.url = f"{store}?timeout=30"
        with jobs.app.db:
            yield jobs.app.url


@pytest.fixture
def start(url: str, tmp_path: Path) -> Start:
    for queue in jobs.app.db.queues():
        jobs.app.db.queue(queue.name).delete()
    return partial(Worker, tmp_path, url, f"{jobs.__name__}:app")


def wait_for_state(job: gimmal.Job[..., Any], job_id: str, state: str) -> None:
    wait_until(lambda: job.status(job_id).state == state, f"{job} is {state}", 2 * PATIENCE_S)


def test_jobs_get_typed_payloads_and_are_logged(start: Start) -> None:
    jobs.app.db.declare_queue("shop.deposit", rate=5)  # as the version before has done
    with start("--only=deposit", "--only=forward", "--processes=2") as worker:
        rejected = jobs.deposit.enqueue(jobs.Payment(-1))
        forwarded = asyncio.run(jobs.forward.enqueue_async(jobs.Payment(30)))
        worker.wait_for("process ready: deposit, forward\n", 2)
        worker.wait_for(r"job deposit \S+ completed: attempt 1 of \d+ took [\d.]+ s")
        worker.wait_for(f"ERROR .* job deposit {rejected} is dead: attempt 1 of .* raised Reject: negative")
        wait_for_state(jobs.deposit, rejected, "dead")
        assert asyncio.run(jobs.forward.status_async(forwarded)).state == "completed"
        assert jobs.app.db.get("balance") == 30
        assert "changed rate from 5.0 to None" in worker.log


def test_running_jobs_finish_when_the_supervisor_is_killed(start: Start, tmp_path: Path) -> None:
    ids = {job: job.enqueue(tmp_path / "go") for job in (jobs.wait, jobs.wait_async)}
    with start("--only=wait*", "--except=*_thread") as worker:
        worker.wait_for("process ready: wait, wait_async\n")
        worker.wait_for("waiting for a file|process ready", 3)
        worker.process.kill()
        worker.wait_for("process stopping")
        later = jobs.wait.enqueue(tmp_path)
        (tmp_path / "go").touch()
    for job, job_id in ids.items():
        wait_for_state(job, job_id, "completed")
    wait_for_state(jobs.wait, later, "waiting")


def test_jobs_that_outlast_the_shutdown_timeout_return_without_a_failure(start: Start, tmp_path: Path) -> None:
    ids = {job: job.enqueue(tmp_path / "never") for job in (jobs.wait, jobs.wait_async, jobs.wait_in_thread)}
    with start("--only=wait", "--only=wait_async", "--only=wait_in_thread", "--shutdown-timeout=0") as worker:
        worker.wait_for("waiting for a file", 3)
        assert worker.stop() == 0
    for job, job_id in ids.items():
        wait_for_state(job, job_id, "waiting")
        assert job.queue.peek()[0].retry_count == 0


def test_a_second_signal_kills_the_jobs(start: Start, tmp_path: Path) -> None:
    def has_exited() -> bool:
        ask_to_stop(worker.process)
        return worker.process.poll() is not None

    jobs.wait.enqueue(tmp_path / "never")
    with start("--only=wait", "--shutdown-timeout=600") as worker:
        worker.wait_for("waiting for a file")
        wait_until(has_exited, "the worker has exited")
        assert worker.process.returncode == 1


def test_a_hung_thread_costs_its_process_but_no_other_job(start: Start, tmp_path: Path) -> None:
    other = jobs.wait.enqueue(tmp_path / "go")
    with start("--only=wait", "--only=hang", "--shutdown-timeout=0") as worker:
        worker.wait_for("waiting for a file|process ready", 2)
        wait_for_state(jobs.hang, jobs.hang.enqueue(tmp_path / "pid"), "dead")
        worker.wait_for("process ready", 2)
        (tmp_path / "go").touch()
        worker.wait_for(f"job wait {other} completed")
        assert jobs.wait.status(other).attempts == 1
        worker.wait_for(r"job hang \S+ is dead: attempt 1 of 1 exceeded its time limit of 0.2 s\nStack.*\n.* in hang")
        worker.wait_for(r"process \d+ exited: status 0")
        wait_until(lambda: not state_of(int((tmp_path / "pid").read_text())), "the job's command is killed")


def test_a_thread_that_a_cancelled_coroutine_leaves_costs_its_process(start: Start, tmp_path: Path) -> None:
    job_id = jobs.hang_in_thread.enqueue(tmp_path / "go")
    with start("--only=hang_in_thread") as worker:
        worker.wait_for(f"process cannot continue: job hang_in_thread {job_id} hangs")
        (tmp_path / "go").touch()


def test_a_run_after_a_conflict_has_the_time_limit_too(start: Start) -> None:
    job_id = jobs.hang_after_conflict.enqueue()
    with start("--only=hang_after_conflict") as worker:
        worker.wait_for(f"{job_id} is dead: .* exceeded its time limit")


def test_a_job_whose_commit_finds_its_lease_lost_is_not_logged_as_dead(start: Start) -> None:
    job_id = jobs.lose_lease_once.enqueue()
    with start("--only=lose_lease_once") as worker:
        worker.wait_for(f"{job_id} (completed|has lost its lease|is dead)", 2)
        assert "is dead" not in worker.log


def test_a_worker_keeps_only_a_few_results_that_have_no_room(tmp_path: Path) -> None:
    with small_node() as url:
        queue = gimmal.shared(url).queue("shop.too_large")
        queue.produce_many([{}] * 200)
        queue.create_group("default")
        fill(url)
        with Worker(tmp_path, url, jobs.__name__, "--only=too_large", "--shutdown-timeout=0") as worker:
            worker.wait_for("waits for room")
            wait_until(lambda: worker.log.count("waits for room") == queue.stats()["in_progress"], "all wait for room")
            assert worker.log.count("returning") < 200
            assert worker.stop() == 0
        wait_until(lambda: queue.stats()["pending"] == 200, "all jobs are back")
        assert {job.last_error for job in queue.peek()} == {None}


def test_a_coroutine_behind_a_plain_decorator_runs(start: Start) -> None:
    job_id = jobs.decorated.enqueue(jobs.Payment(5))
    with start("--only=decorated"):
        wait_until(lambda: jobs.decorated.status(job_id).state in ("completed", "dead"), "the job has ended")
    assert [message.payload for message in jobs.deposit.queue.peek()] == [{"payment": jobs.Payment(5)}]


def test_a_job_that_blocks_the_event_loop_fails_with_its_stack(start: Start) -> None:
    """Its neighbour there does not fail, neither by its time limit nor by the lease of its queue."""
    queue = jobs.app.db.queue("shop.neighbour", lease=1)
    queue.create_group("default")
    with start("--only=block_loop", "--only=neighbour") as worker:
        worker.wait_for("process ready")
        job_id = queue.produce({"seconds": 600})
        worker.wait_for("in block_loop")
        queue.pause()
        worker.wait_for(r"process \d+ exited: status 0")
    assert ["time limit" in letter.error for letter in jobs.block_loop.queue.dead_letters()] == [True]
    wait_for_state(jobs.neighbour, job_id, "waiting")
    assert queue.get(job_id).last_error is None


@pytest.mark.on_request
def test_a_job_that_holds_the_gil_ends_with_its_process(start: Start) -> None:
    job_id = jobs.hold_gil.enqueue(600)
    with start("--only=hold_gil") as worker:
        wait_for_state(jobs.hold_gil, job_id, "dead")
        worker.wait_for("in hold_gil")


def test_a_crashed_process_is_replaced_even_if_the_next_ones_fail_at_import(url: str, tmp_path: Path) -> None:
    program = f"import os\nassert not os.path.exists('broken')\nfrom {jobs.__name__} import app\nos.mkdir('broken')"
    (tmp_path / "fragile.py").write_text(program)
    jobs.crash.enqueue(7)
    with Worker(tmp_path, url, "fragile", "--only=crash", "--only=deposit") as worker:
        worker.wait_for("exited: status 7")
        worker.wait_for("exited: status 1", 2)
        (tmp_path / "broken").rmdir()
        wait_for_state(jobs.deposit, jobs.deposit.enqueue(jobs.Payment(0)), "completed")


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("1 / 0", "ZeroDivisionError"),
        ("app = None", "has no gimmal.App with the name 'app'"),
        ("app.periodic(cron='daily')(lambda: None)", "InvalidArgument"),
        ("app.job(lambda _: None, concurrency=0)", "concurrency must"),
    ],
)
def test_an_application_that_cannot_start_ends_the_worker(line: str, text: str, url: str, tmp_path: Path) -> None:
    (tmp_path / "wrong.py").write_text(f"import gimmal\napp = gimmal.App('shop')\n{line}")
    with Worker(tmp_path, url, "wrong") as worker:
        assert worker.process.wait(PATIENCE_S) == 1
        assert text in worker.log


def test_it_waits_for_the_cluster_until_it_is_up_or_sigterm_arrives(tmp_path: Path) -> None:
    with LocalCluster(nodes=1, partitions=16) as cluster:
        cluster.pause("n1")
        start = partial(Worker, tmp_path, f"gimmal://{cluster.seeds}?timeout=0.5", jobs.__name__, "--only=deposit")
        with start() as patient, start() as stopped:
            patient.wait_for("waiting for the store")
            stopped.wait_for("waiting for the store")
            assert stopped.stop() == 0
            cluster.resume("n1")
            patient.wait_for("process ready")


def test_periodic_runs_neither_overlap_nor_pile_up(start: Start, tmp_path: Path) -> None:
    queue = jobs.app.db.queue("shop.tick.periodic")
    with start("--only=tick") as worker:
        worker.wait_for("waiting for a file")
        later = time.time() + 0.5
        wait_until(lambda: queue.schedules()["tick"] > later, "more times have passed")
        assert len(queue.peek()) == 1
        (tmp_path / "tick").touch()
        worker.wait_for(r"job tick \S+ completed", 2)


@pytest.mark.on_request
def test_the_schedule_of_the_code_that_stays_wins(start: Start, tmp_path: Path) -> None:
    (tmp_path / "tick").touch()
    with start("--only=tick") as new:
        new.wait_for("schedule set")
        with start("--only=tick", EVERY_S="86400") as old:
            old.wait_for("schedule set")
        new.wait_for(r"job tick \S+ completed", new.log.count("completed") + 3)


def test_a_new_job_without_room_for_its_queue_does_not_stop_the_others(tmp_path: Path) -> None:
    with small_node() as url:
        db = gimmal.shared(url)
        db.queue("shop.wait").produce_many([{"file": str(tmp_path)}] * 2)
        db.set("ballast", bytes(100_000))
        db.queue("shop.wait", lease=600).consume()  # so this thread fills the headroom of workers too
        fill(url)
        with Worker(tmp_path, url, f"{jobs.__name__}:app", "--only=deposit", "--only=wait") as worker:
            worker.wait_for("job deposit not started")
            worker.wait_for(r"job wait \S+ completed")
            db.delete("ballast")
            worker.wait_for("process ready")


def test_concurrency_counts_all_kinds_and_the_rest_is_left_to_other_workers(url: str, tmp_path: Path) -> None:
    (tmp_path / "many.py").write_text(
        f"import gimmal\nfrom {jobs.__name__} import wait, wait_async\napp = gimmal.App('many')\n"
        "for n in range(100): app.job((wait if n < 90 else wait_async).__wrapped__, name=f'kind{n}')"
    )
    queues = [jobs.app.db.queue(f"many.kind{number}") for number in range(10)]
    with Worker(tmp_path, url, "many") as worker:
        worker.wait_for("process ready")
        for queue in queues:
            queue.produce_many([{"file": "go"}] * 3)
        wait_until(lambda: sum(queue.stats()["pending"] for queue in queues) == 26, "the process holds four jobs")
        worker.wait_for("waiting for a file", 4)
        (pid,) = re.findall(r"\[(\d+)\] process ready", worker.log)
        if HAS_PROC:
            print("threads:", threads := len(list(Path(f"/proc/{pid}/task").iterdir())))
            assert threads <= 20
        assert worker.log.count("waiting for a file") == 4
        (tmp_path / "go").touch()
        worker.wait_for("completed: attempt 1 of", 30)


@pytest.mark.on_request
@pytest.mark.parametrize("sync_s", [0, 0.2])
def test_a_job_starts_beside_the_backlog_of_another_kind(sync_s: float, full: bool, tmp_path: Path) -> None:
    with LocalCluster(nodes=3, data_dir=True) as cluster, cluster.connect() as db:
        db.queue("shop.nap").produce_many([{"seconds": 0.1}] * 5_000)
        with Worker(tmp_path, cluster.seeds, jobs.__name__, "--only=nap", "--only=log_in") as worker:
            worker.wait_for(r"job nap \S+ completed", 10)
            for name in cluster.names if sync_s else ():
                cluster.slow_disk(name, sync_s)
            waits_s = []
            for number in range(10):
                began_at = time.monotonic()
                db.queue("shop.log_in").produce({"user": f"user{number}"})
                worker.wait_for(f"user{number} follows")
                waits_s.append(round(time.monotonic() - began_at, 2))
    print("seconds from enqueue to start:", waits_s)
    assert not full or max(waits_s) < 2


def test_only_the_job_that_kills_its_process_ends_dead(start: Start) -> None:
    guilty, innocent = jobs.thumbnail.enqueue(), {job: job.enqueue() for job in (jobs.report, jobs.report_async)}
    killed = "exited: Killed" if IS_POSIX else f"exited: status {KILL}"
    with start("--only=thumbnail", "--only=report", "--only=report_async", "--quiet") as worker:
        worker.wait_for(rf"ERROR .* {killed}; it was running report \S+, report_async \S+, thumbnail {guilty}", 2)
        worker.wait_for(f"{killed}; it was running thumbnail {guilty}")
        wait_for_state(jobs.thumbnail, guilty, "dead")
        for job, job_id in innocent.items():
            wait_for_state(job, job_id, "completed")


@pytest.mark.parametrize("job", [jobs.log_in, jobs.log_in_async], ids=["plain", "async"])
def test_each_attempt_has_its_context_and_max_jobs_replaces_the_process(job: Any, start: Start) -> None:
    for user in "abcd":
        job.enqueue(user)
    with start(f"--only={job.name}", "--concurrency=1", "--max-jobs=2") as worker:
        worker.wait_for(r"INFO .* exited: status 0", 2)
    assert list(Counter(re.findall(r"follows nobody in process (\d+)", worker.log)).values()) == [2, 2]
    assert worker.log.count("pool closed") >= 2
    assert worker.log.index("pool opened") < worker.log.index("follows")
    assert worker.log.count("completed: attempt 1 of") == job.queue.stats()["completed"] == 4


def test_the_worker_does_not_undo_a_nack(start: Start) -> None:
    job_id = jobs.put_off.enqueue()
    with start("--only=put_off") as worker:
        wait_for_state(jobs.put_off, job_id, "retrying")
        assert worker.stop() == 0
    assert jobs.put_off.status(job_id).state == "retrying"


@pytest.mark.parametrize(
    ("setup", "error"),
    [
        ("", "gimmal.Retry()"),
        ("logging.basicConfig(level='INFO')", "gimmal.Reject()"),
        ("logging.getLogger('shop').addHandler(logging.StreamHandler())", "KeyError()"),
        ("logging.config.dictConfig({'version': 1})", "KeyError()"),
    ],
)
def test_a_failure_is_logged_once_as_an_error(setup: str, error: str, url: str, tmp_path: Path) -> None:
    (tmp_path / "loud.py").write_text(
        f"import gimmal, logging.config\n{setup}\napp = gimmal.App('loud')\n@app.job(max_attempts=1)\n"
        f"def fail():\n    logging.getLogger('shop').info('own line')\n    raise {error}"
    )
    jobs.app.db.queue("loud.fail").produce({})
    with Worker(tmp_path, url, "loud") as worker:
        worker.wait_for("in fail")
        assert worker.stop() == 0
    assert [worker.log.count(text) for text in ("own line", "ERROR", "Traceback")] == [1, 1, 1]
    assert re.search(r"job fail \S+ is dead: attempt 1 of 1 raised .*\n.*Traceback.*\n.*loud.py.* in fail", worker.log)


def test_the_worker_exits_when_no_process_starts_any_more(url: str, tmp_path: Path) -> None:
    (tmp_path / "once.py").write_text(f"import os\nos.mkdir('started')\nfrom {jobs.__name__} import app")
    jobs.nap.enqueue(0)
    with Worker(tmp_path, url, "once", "--only=nap", "--max-jobs=1") as worker:
        assert worker.process.wait(3 * PATIENCE_S) == 1
        assert "worker cannot start" in worker.log


def test_a_lifespan_that_fails_later_costs_its_process(start: Start) -> None:
    jobs.break_pool.enqueue()
    with start("--only=break_pool") as worker:
        worker.wait_for("ValueError: .*no number")
        worker.wait_for("pool opened", 2)


def test_a_job_that_waits_to_run_alone_goes_to_another_process(start: Start, tmp_path: Path) -> None:
    suspect = jobs.crash_once.enqueue()
    with start("--only=crash_once", "--only=wait", "--only=nap") as worker:
        worker.wait_for("exited: status 9")
        jobs.wait.enqueue(tmp_path / "go")
        worker.wait_for("waiting for a file")
        jobs.crash_once.queue.resume()
        worker.wait_for(f"job crash_once {suspect} .* runs alone")
        wait_for_state(jobs.nap, jobs.nap.enqueue(0), "completed")
        wait_for_state(jobs.crash_once, suspect, "completed")
        (tmp_path / "go").touch()


def test_a_worker_undoes_the_settings_of_one_that_has_exited(start: Start) -> None:
    with start("--only=deposit") as worker:
        worker.wait_for("process ready")
        jobs.app.db.declare_queue("shop.deposit", rate=5)
        wait_until(lambda: "changed rate back" in worker.log, "the rate is abandoned", 30 + PATIENCE_S)
        assert [queue.settings["rate"] for queue in jobs.app.db.queues()] == [None]
