"""The decorators of `gimmal.App` need no store, and refuse mistakes at import."""

import asyncio
import importlib
import re
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import gimmal
from gimmal.worker.unique import digest_of


@pytest.fixture
def app() -> gimmal.App:
    return gimmal.App("shop", url="not an address")


def test_a_job_is_defined_and_called_without_a_store(app: gimmal.App) -> None:
    @app.job(max_attempts=3)
    def add(a: int, *, message: int = 1) -> int:
        """Its text."""
        return a + message

    assert (add(4), add(a=4, message=2), add.name, add.__doc__) == (5, 6, "add", "Its text.")
    assert add.using(delay=5).name == "add"
    assert app.periodic(cron="30 0 * jan sun")(lambda: 7)() == 7
    app.cached(ttl=60)(len)


@pytest.mark.parametrize("address", ["127.0.0.1:7700", "gimmal:///state", "store.internal", "localhost", "a,b"])
def test_an_address_in_the_place_of_the_name_says_what_to_write(address: str) -> None:
    with pytest.raises(gimmal.InvalidArgument, match=f"url={address!r}"):
        gimmal.App(address)


@pytest.mark.parametrize(
    ("function", "options", "text"),
    [
        (lambda *a: 0, {}, "stored by name"),
        (lambda **a: 0, {}, "stored by name"),
        (lambda a, /: 0, {}, "stored by name"),
        (lambda a: (yield), {}, "generator"),
        (lambda: 0, {"transaction": True}, "first parameter"),
        (lambda *, tx: 0, {"transaction": True}, "first parameter"),
        (lambda: 0, {"retries": 3}, "no option 'retries'"),
        (lambda: 0, {"result_ttl": 0}, "result_ttl"),
        (lambda: 0, {"time_limit": -1}, "time_limit"),
        (lambda: 0, {"lease": "x"}, "lease"),
        (lambda: 0, {"max_attempts": -1}, "max_attempts"),
        (lambda: 0, {"concurrency": 1.5}, "concurrency"),
        (lambda: 0, {"rate": 5, "shards": 2}, "shards"),
        (lambda: 0, {"max_retries": 2}, "write max_attempts=3"),
        (lambda: 0, {"queue": "high"}, "--only"),
        (lambda self: 0, {"bind": True}, "app.message"),
        (lambda self, to="everyone": 0, {}, "method"),
    ],
)
def test_a_job_that_cannot_work_is_refused(
    app: gimmal.App, function: Callable[..., Any], options: Any, text: str
) -> None:
    with pytest.raises((TypeError, gimmal.InvalidArgument), match=f"cannot register the job.*{text}"):
        app.job(function, **options)


def test_a_periodic_job_needs_defaults_and_a_valid_rule(app: gimmal.App) -> None:
    app.periodic(every=1, transaction=True)(lambda tx, strict=True: 0)
    with pytest.raises(TypeError, match="needs a default"):
        app.periodic(every=1)(lambda strict: 0)
    with pytest.raises(gimmal.InvalidArgument, match="cron"):
        app.periodic(cron="0 3 * * someday")


DEFINITIONS = """
@app.job
def work() -> int:
    return {0}

@app.around
def hook(message):
    return {0}

@app.lifespan
def lifespan():
    return {0}
"""


def results_of_all_functions(app: gimmal.App) -> list[object]:
    hooks: list[Any] = app._hooks.items
    return [
        *(job() for job in app._jobs.values()),
        *(hook(None) for hook in hooks),
        *(one() for one in app._lifespans.items),
    ]


def test_a_cell_that_runs_again_replaces_its_functions(app: gimmal.App) -> None:
    notebook = {"__name__": "__main__", "app": app}
    for number in (1, 1, 2):
        exec(compile(DEFINITIONS.format(number), f"/cells/{number}.py", "exec"), notebook)
        assert results_of_all_functions(app) == [number] * 3
    with pytest.raises(gimmal.InvalidArgument, match="second job 'work'"):
        exec("@app.job(name='work')\ndef other() -> None: ...", notebook)


def test_one_cell_cannot_define_a_job_twice(app: gimmal.App) -> None:
    code = compile(DEFINITIONS.format(1) + DEFINITIONS.format(2), "/cells/1.py", "exec")
    with pytest.raises(gimmal.InvalidArgument, match="second job 'work'"):
        exec(code, {"__name__": "__main__", "app": app})


def test_a_loop_in_a_cell_keeps_all_its_hooks(app: gimmal.App) -> None:
    cell = "for number in (1, 2):\n    @app.around\n    def hook(message, number=number):\n        return number"
    for _ in range(2):
        exec(compile(cell, "/cells/1.py", "exec"), {"__name__": "__main__", "app": app})
        assert results_of_all_functions(app) == [1, 2]


def test_a_module_that_is_reloaded_replaces_its_functions(
    app: gimmal.App, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (file := tmp_path / "reloaded_jobs.py").touch()
    module = importlib.import_module(file.stem)
    try:
        vars(module)["app"] = app
        for number in (1, 22):  # with another size, Python notices the change
            file.write_text(DEFINITIONS.format(number))
            importlib.reload(module)
            assert results_of_all_functions(app) == [number] * 3
    finally:
        del sys.modules[file.stem]


@pytest.mark.parametrize("module", ["__main__", "jobs"])
def test_one_run_of_a_file_cannot_define_a_job_twice(app: gimmal.App, module: str) -> None:
    code = compile(DEFINITIONS.format(1) + DEFINITIONS.format(2), "/jobs.py", "exec")
    with pytest.raises(gimmal.InvalidArgument, match="second job 'work'"):
        exec(code, {"__name__": module, "__file__": "/jobs.py", "app": app})


def test_inside_an_event_loop_drain_names_the_call_that_works(app: gimmal.App) -> None:
    async def cell() -> None:
        app.drain()

    with pytest.raises(RuntimeError, match=re.escape("await app.drain_async()")):
        asyncio.run(cell())


def test_two_jobs_cannot_share_a_name(app: gimmal.App) -> None:
    app.job(lambda: 0)
    app.job(lambda: 0, name="other")
    with pytest.raises(gimmal.InvalidArgument, match="second job '<lambda>'"):
        app.job(lambda: 0)


def test_an_option_among_the_arguments_points_to_using(app: gimmal.App) -> None:
    with pytest.raises(TypeError, match=r"'delay'; options go to using"):
        app.job(lambda: 0).enqueue(delay=5)  # type: ignore[call-arg]


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        (lambda app, job: job.delay(), "job.enqueue("),
        (lambda app, job: job.apply_async(), "job.enqueue("),
        (lambda app, job: job.using(countdown=5), "using(delay=seconds)"),
        (lambda app, job: job.using(dealy=5), "options are delay"),
        (lambda app, job: job.enqueue(eta=5), "using(delay="),
        (lambda app, job: job.enqueue_in(5), "using(delay="),
        (lambda app, job: app.task, "@app.job"),
        (lambda app, job: app.job("send"), "name='send'"),
        (lambda app, job: app.cached(len), "cached()"),
    ],
)
def test_a_guess_gets_what_to_write(app: gimmal.App, guess: Callable[[Any, Any], object], advice: str) -> None:
    with pytest.raises((TypeError, AttributeError), match=re.escape(advice)):
        guess(app, app.job(lambda: 0))


def test_an_async_hook_is_refused(app: gimmal.App) -> None:
    async def hook(message: gimmal.Message) -> AsyncIterator[None]:
        yield

    with pytest.raises(TypeError, match="cannot be async"):
        app.around(hook)


@dataclass
class Login:
    password: str = field(repr=False)


def test_only_equal_arguments_make_the_same_unique_job() -> None:
    different = [1, True, "1", b"1", [1], [[1]], {1: 2}, {2: 1}, [1, 2], [2, 1], None, Login("a"), Login("b")]
    assert len(set(map(digest_of, different))) == len(different)
    one, reordered = {"a": {0, 8}, "b": Login("a")}, {"b": Login("a"), "a": {8, 0}}
    assert digest_of(one) == digest_of({"a": {8, 0}, "b": Login("a")}) != digest_of(reordered)
