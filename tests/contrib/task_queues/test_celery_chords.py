"""Chords, without workers: the tests take the tasks from the queue, and call the backend as a worker does."""

import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from copy import deepcopy
from typing import Any
from unittest import mock

import celery
import pytest
from celery import chord, group
from celery.app.task import Context
from celery.canvas import _chain
from celery.exceptions import ChordError

import gimmal
from gimmal.contrib.celery import chords
from gimmal.contrib.celery.channel import Channel
from tests.integration.waiting import PATIENCE_S


class Lost(BaseException):
    """The end of a worker's process."""


@pytest.fixture
def app(url: str, name: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(chords, "_CLAIM_S", 0.02)
    with celery.Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.task_default_queue = name
        app.conf.result_backend_transport_options = {"global_keyprefix": name, "retry_policy": {"interval_step": 0}}
        yield app


def sig(app: Any, *arguments: Any) -> Any:
    return app.signature("task", arguments)


def received(app: Any) -> list[Any]:
    """Take all tasks from the queue, and return their requests."""
    requests = []
    with app.connection_for_read() as connection:
        while message := connection.default_channel.basic_get(app.conf.task_default_queue, no_ack=True):
            arguments, _, workflow = message.payload
            requests.append(Context(message.headers | workflow, args=arguments))
    return requests


def finish(app: Any, *requests: Any) -> None:
    """End tasks with their last argument as the result."""
    for request in requests:
        app.backend.mark_as_done(request.id, request.args[-1], request)


def arguments_received(app: Any) -> list[Any]:
    return [request.args for request in received(app)]


@contextmanager
def after_each_call(action: Callable[[int], None]) -> Iterator[None]:
    """Call `action` with the number of each call of the client, when the cluster has executed it."""
    numbers = itertools.count(1)

    def wrapped(method: Callable[..., Any]) -> Callable[..., Any]:
        def run(*arguments: Any, **options: Any) -> Any:
            result = method(*arguments, **options)
            action(next(numbers))
            return result

        return run

    client = gimmal.Client
    with mock.patch.multiple(client, _run=wrapped(client._run), _run_flow=wrapped(client._run_flow)):
        yield


def finish_with_fault(app: Any, request: Any, call: int, error: BaseException) -> bool:
    """End a task, with an error after one call of the client. Return False if there were fewer calls."""
    action = mock.Mock(side_effect=itertools.chain([None] * (call - 1), [error], itertools.repeat(None)))
    with after_each_call(action), suppress(Lost):
        finish(app, request)
    return action.call_count >= call


def test_the_body_gets_the_results_in_order_and_the_parts_are_deleted(app: Any, db: gimmal.Client, name: str) -> None:
    chord([sig(app, n).set(ignore_result=n == 1) for n in range(3)], sig(app))()
    first, second, third = received(app)
    finish(app, third, third, second, third)
    assert received(app) == []
    finish(app, first, second)
    assert arguments_received(app) == [[[0, 1, 2]]]
    assert sorted(key.rpartition(".")[2] for key in db.scan(f"{name}_chord") if "claim" not in key) == [
        "count",
        "finished",
    ]


def test_results_in_the_order_in_which_they_ended(app: Any) -> None:
    app.conf.result_backend_transport_options["result_chord_ordered"] = False
    chord([sig(app, 0), sig(app, 1)], sig(app))()
    finish(app, *reversed(received(app)))
    assert arguments_received(app) == [[[1, 0]]]


def test_a_chain_that_ends_in_a_group_counts_each_member(app: Any) -> None:
    chord([sig(app, 0), sig(app, 1) | group(sig(app, 2), sig(app, 3))], sig(app))()
    plain, head = received(app)
    app.signature(head.chain.pop()).apply_async()
    second, third = received(app)
    finish(app, plain, third)
    assert received(app) == []
    finish(app, second)
    assert arguments_received(app) == [[[0, [2, 3]]]]


def test_a_header_from_a_generator_starts_before_it_ends(app: Any) -> None:
    def header() -> Iterator[Any]:
        yield from (sig(app, n) for n in range(4))
        early = received(app)
        assert early
        finish(app, *early)
        yield sig(app, 4)

    chord(header(), sig(app), app=app)()
    finish(app, *received(app))
    assert arguments_received(app) == [[[0, 1, 2, 3, 4]]]


def test_a_frozen_chord_is_applied_again(app: Any) -> None:
    frozen = chord([sig(app, 0), sig(app, 1)], sig(app))
    frozen.freeze()
    for _ in range(2):
        frozen.apply_async()
        finish(app, *received(app))
        assert arguments_received(app) == [[[0, 1]]]


@pytest.mark.parametrize("is_first_sent", [False, True])
def test_a_repeated_task_adds_to_its_chord_once(app: Any, is_first_sent: bool) -> None:
    task = app.tasks["celery.accumulate"]
    chord([sig(app, 0), sig(app, 1)], sig(app))()
    adding, other = received(app)
    for is_sent in is_first_sent, True:
        task.push_request(vars(adding))
        with mock.patch("celery.app.base._task_stack", top=task):
            task.add_to_chord(sig(app, 2), lazy=not is_sent)
        task.pop_request()
    finish(app, adding, *received(app))
    assert received(app) == []
    finish(app, other)
    assert arguments_received(app) == [[[0, 2, 1]]]


def test_a_failed_task_is_the_error_of_the_chord(app: Any) -> None:
    result = chord([sig(app, 0), sig(app, 1)], sig(app))()
    first, second = received(app)
    finish(app, first)

    def fail(*_: object) -> None:
        """Celery calls this just after it has checked the header."""
        app.backend.mark_as_failure(second.id, KeyError("cause"), request=second)

    with pytest.raises(KeyError, match="cause"):
        result.get(PATIENCE_S, on_interval=fail)
    assert isinstance(result.result, ChordError)
    assert received(app) == []


def test_one_of_several_workers_sends_the_body(app: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other brokers have no dedup ids."""
    monkeypatch.setattr(chords, "_CLAIM_S", 600.0)
    chord([sig(app, 0)], sig(app))()
    with mock.patch.object(app, "send_task") as send_task, ThreadPoolExecutor(8) as pool:
        list(pool.map(finish, [app] * 8, received(app) * 8))
    assert send_task.call_count == 1


@pytest.mark.parametrize("error", [Lost(), gimmal.OperationTimeout("injected", maybe_applied=True)], ids=repr)
def test_the_body_is_sent_once_whatever_call_fails(app: Any, error: BaseException) -> None:
    for call in itertools.count(1):
        chord([sig(app, 0)], sig(app))()
        (request,) = received(app)
        is_injected = finish_with_fault(app, request, call, error)
        if isinstance(error, Lost):
            finish(app, request)
        assert arguments_received(app) == [[[0]]], call
        if not is_injected:
            break
    assert call > 10


@pytest.mark.slow
def test_a_chord_as_the_body_starts_once_wherever_the_worker_is_lost(app: Any) -> None:
    for call in itertools.count(1):
        chord([sig(app, 0)], chord([sig(app, 1), sig(app, 2)], sig(app)))()
        (request,) = received(app)
        is_injected = finish_with_fault(app, request, call, Lost())
        finish(app, *received(app), request)
        requests = received(app)
        if any(each.chord for each in requests):
            finish(app, *requests)
            requests = received(app)
        assert [each.args for each in requests] == [[[1, 2]]], call
        if not is_injected:
            break


@pytest.mark.parametrize("error", [Lost(), gimmal.OperationTimeout("injected", maybe_applied=True)], ids=repr)
@pytest.mark.parametrize("kind", ["chord in chord", "chord in group", "group in chain"])
def test_a_nested_body_runs_once_if_sending_it_is_interrupted(
    app: Any, monkeypatch: pytest.MonkeyPatch, kind: str, error: BaseException
) -> None:
    """Celery draws new ids for the inner header each time that it applies such a body."""
    one, two, three, four = (sig(app, n).set(immutable=True) for n in range(1, 5))
    body = {
        "chord in chord": chord([chord([one, two], three)], four),
        "chord in group": group(chord([one, two], three), four),
        "group in chain": _chain(group(one, two), three, four, app=app),
    }[kind]
    monkeypatch.setattr("celery._state._tls.current_app", app)  # as in a worker
    app.conf.task_publish_retry = False
    chord([sig(app, 0)], body)()
    (request,) = received(app)
    publish, errors = Channel.basic_publish, [error]

    def fail_once(*arguments: Any, **options: Any) -> None:
        publish(*arguments, **options)
        if errors:
            raise errors.pop()

    with mock.patch.object(Channel, "basic_publish", fail_once), suppress(Lost):
        finish(app, deepcopy(request))
    finish(app, request)
    ended = []
    while requests := received(app):
        for each in requests:
            ended.append(each.args[-1])
            if each.chain:
                app.signature(each.chain.pop()).apply_async(chain=each.chain)
            finish(app, each)
    assert sorted(ended) == [1, 2, 3, 4]


def test_a_task_costs_the_same_in_a_chord_with_repeated_tasks(app: Any) -> None:
    chord([sig(app, n) for n in range(30)], sig(app))()
    requests = received(app)
    with mock.patch.object(chords, "_select", wraps=chords._select) as select:
        finish(app, *requests[:15], *requests)
    assert select.call_count == 2
    assert arguments_received(app) == [[list(range(30))]]


def test_a_late_task_deletes_only_its_own_slot(app: Any, db: gimmal.Client, name: str) -> None:
    chord([sig(app, 0), sig(app, 1)], sig(app))()
    requests = received(app)
    finish(app, *requests)
    keys = set(db.scan(f"{name}_chord"))
    with mock.patch.object(gimmal.Client, "delete_many") as delete_many:
        finish(app, *requests)
    delete_many.assert_not_called()
    assert set(db.scan(f"{name}_chord")) <= keys


def test_a_finished_chord_expires_although_results_do_not(app: Any, db: gimmal.Client, name: str) -> None:
    app.conf.result_expires = None
    chord([sig(app, 0), sig(app, 1)], sig(app))()
    first, second = received(app)
    finish(app, first)
    assert set(map(db.ttl, db.scan(f"{name}_chord"))) == {-1}
    finish(app, second)
    assert all(db.ttl(key) > 0 for key in db.scan(f"{name}_chord") if "claim" not in key)


@pytest.mark.slow
def test_results_that_exceed_one_reply(app: Any, db: gimmal.Client, name: str) -> None:
    values = [letter * 6_000_000 for letter in "abc"]
    chord([sig(app) for _ in values], sig(app))()
    with mock.patch.object(app, "send_task") as send_task:  # other brokers accept such a body
        for request, value in zip(received(app), values, strict=True):
            db.delete_many([key for key in db.scan(f"{name}_chord") if key.endswith("renewed")])
            app.backend.on_chord_part_return(request, "SUCCESS", value)
    assert list(send_task.call_args.args[1]) == [values]


def test_a_revoked_task_is_the_error_of_the_chord(app: Any) -> None:
    result = chord([sig(app, 0), sig(app, 1)], sig(app))()
    first, second = received(app)
    app.backend.mark_as_revoked(first.id, "expired", first)
    finish(app, first, second)
    assert isinstance(result.result, ChordError)
    assert "TaskRevokedError" in str(result.result)
    assert received(app) == []


def test_a_chord_that_makes_progress_does_not_expire(app: Any, db: gimmal.Client, name: str) -> None:
    app.conf.result_chord_expires = 1000
    chord([sig(app, n) for n in range(3)], sig(app))()
    first, second, _ = received(app)
    finish(app, first)
    keys = list(db.scan(f"{name}_chord"))
    for key in keys:
        db.expire(key, 500)
    db.delete_many(key for key in keys if key.endswith("renewed"))
    finish(app, second)
    assert all(500 < db.ttl(key) <= 2000 for key in keys)
