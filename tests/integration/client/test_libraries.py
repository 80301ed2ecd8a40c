"""On each route, an object of another library returns equal, or is refused with advice that its user can follow."""

import logging
import re
from collections.abc import Iterator
from itertools import count
from typing import Any

import attrs
import msgspec
import pytest
from openai.types.chat import ParsedChatCompletion

import gimmal
from gimmal.testing import LocalCluster
from tests.integration.client.library_objects import OBJECTS, Drink

pytestmark = pytest.mark.slow


class Routes:
    """Each method sends equal objects of a type on one route, and checks what arrives. A refusal is a TypeError."""

    def __init__(self, app: gimmal.App, log: pytest.LogCaptureFixture) -> None:
        self._app, self._db, self._key, self._log = app, app.db, app.name, log

    def set(self, build: Any, kind: Any) -> None:
        self._db.set(self._key, build())
        assert self._db.get(self._key, type=stored_as(kind)) == build()

    def search(self, build: Any, kind: Any) -> None:
        db, key = self._db, self._key
        db.rpush(key, "first", build(), build(), build())
        typed, plain = db.lindex(key, 1, type=stored_as(kind)), db.lindex(key, 1)
        assert typed == build()
        assert [db.lpos(key, one, count=0) for one in (build(), typed, plain)] == [[1, 2, 3]] * 3
        if hasattr(typed, "model_dump_json"):  # as from a browser, with all fields set
            assert db.lpos(key, kind.model_validate_json(typed.model_dump_json())) == 1
        assert db.lrem(key, 1, plain) == 1
        db.transact(lambda tx: tx.lrem(key, -1, typed))
        assert (db.linsert(key, "before", build(), "second"), db.lrange(key, 0, 1)) == (3, ["first", "second"])

    def cached_argument(self, build: Any, kind: Any, key: Any = None) -> None:
        calls: list[Any] = []
        cached = self._db.cached(name=self._key, ttl=60, key=key)(lambda value: calls.append(value))  # noqa: PLW0108
        cached(build())
        cached(build())
        assert len(calls) == 1

    def cached_result(self, build: Any, kind: Any) -> None:
        calls: list[None] = []
        cached = self._db.cached(name=self._key, ttl=60)(annotated(lambda: calls.append(None) or build(), result=kind))
        self._log.clear()
        first = cached()
        for record in self._log.records:
            if "cannot be cached" in record.getMessage():
                raise TypeError(record.getMessage().replace("\\'", "'"))
        assert (cached(), first, len(calls)) == (build(), build(), 1)

    def job_argument(self, build: Any, kind: Any) -> None:
        assert self._run(build, kind, unique=False) == [build()] * 2

    def unique_job(self, build: Any, kind: Any) -> None:
        assert self._run(build, kind, unique=True) == [build()]

    def _run(self, build: Any, kind: Any, *, unique: bool) -> list[Any]:
        got: list[Any] = []
        take = annotated(lambda value: got.append(value), value=kind)  # noqa: PLW0108
        job = self._app.job(take, name="take", unique=unique)
        job.enqueue(build())
        job.enqueue(build())
        self._app.drain()
        return got

    def job_result(self, build: Any, kind: Any) -> None:
        give = annotated(lambda: build(), result=kind)  # noqa: PLW0108
        job = self._app.job(give, name="give", result_ttl=60)
        job_id = job.enqueue()
        try:
            self._app.drain()
        except gimmal.Reject as rejection:
            raise rejection.__cause__ or rejection from None
        assert job.result(job_id, timeout=30) == build()


def annotated(function: Any, *, result: Any = None, **parameters: Any) -> Any:
    function.__annotations__ = parameters | {"return": result}
    return function


def stored_as(kind: Any) -> Any:
    """Return the `type=` of a read: a model needs one, and anything else returns as a plain value."""
    return kind if hasattr(kind, "model_validate") else Any


ALL = frozenset(name for name in vars(Routes) if not name.startswith("_"))
ARGUMENT = frozenset({"cached_argument"})  # it takes only exact plain values
WITH_ITS_TYPE = ALL - {"set", "search"}

REFUSED = {
    "openai_chat": ARGUMENT,
    "openai_tool_call": ARGUMENT,
    "openai_chat_with_a_new_field": ARGUMENT,
    "openai_chat_with_a_new_reason": ALL,
    "openai_parsed_chat": ARGUMENT | {"set", "search"},  # only an annotation knows the class of `parsed`
    "openai_embedding": ARGUMENT,
    "openai_response": ARGUMENT,
    "openai_page": ALL,
    "anthropic_message": ARGUMENT,
    "anthropic_streamed_message": ARGUMENT,
    "stripe_customer": ALL,
    "boto3_listing": (),
    "boto3_download": ALL,
    "boto3_item": (),
    "boto3_item_with_a_set": ALL - ARGUMENT,
    "httpx_response": ALL,
    "httpx_headers": ALL,
    "httpx_url": ALL,
    "httpx_status": (),
    "django_row": ALL,
    "django_cleaned_data": (),
    "django_errors": WITH_ITS_TYPE,
    "django_query": ALL,
    "django_choice": (),
    "django_safe_text": WITH_ITS_TYPE,
    "django_lazy_text": ALL,
    "sqlalchemy_object": ALL,
    "sqlalchemy_dataclass": ALL,
    "sqlalchemy_row": ALL,
    "sqlalchemy_mapping": ALL,
    "attrs_object": ALL,
    "msgspec_struct": ALL,
    "numpy_array": ALL,
    "numpy_numbers": (),
    "numpy_day": ALL,
    "pandas_frame": ALL,
    "pandas_series": ALL,
    "pandas_timestamp": WITH_ITS_TYPE,
    "pandas_records": ARGUMENT | {"cached_result"},
}
"""The routes that refuse each object. All others have to accept it, also in later releases."""

TYPES = {"openai_parsed_chat": ParsedChatCompletion[Drink]}
"""The annotation that a user writes, if it is not the class of the object."""

CONVERSIONS = {
    "boto3_download": "value | {'Body': value['Body'].read()}",
    "boto3_item_with_a_set": "value | {'tags': list(value['tags'])}",
    "django_errors": "{name: [str(one) for one in errors] for name, errors in value.items()}",
    "django_query": "{name: value.getlist(name) for name in value}",
    "django_row": "value.pk",
    "django_safe_text": "''.join(value)",
    "httpx_response": "{'status': value.status_code, 'text': value.text}",
    "sqlalchemy_dataclass": "{'id': value.id, 'note': value.note}",
    "sqlalchemy_object": "{'id': value.id, 'since': value.since}",
    "pandas_frame": "{'drink': list(value['drink']), 'at': [one.to_pydatetime() for one in value['at']]}",
    "pandas_records": "[row | {'at': row['at'].to_pydatetime()} for row in value]",
    "pandas_timestamp": "value.to_pydatetime()",
    "numpy_array": "value.tolist()",
    "httpx_url": "str(value)",
    "django_lazy_text": "str(value)",
}
"""How a user converts an object if the advice has no code for the whole of it."""


def following(error: str, name: str) -> Any:
    """Return the conversion that an error asks for."""
    assert re.search("convert it|so use {name: form.getlist|identifies an array", error), (
        "only the author of the class can follow this"
    )
    suggested = re.search(r"for example with `(.*?)`", error)
    code = CONVERSIONS.get(name) or suggested[1]
    return lambda value: eval(code, {"attrs": attrs, "msgspec": msgspec, "value": value})


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with LocalCluster(nodes=1) as cluster:
        address = f"gimmal://{cluster.seeds}?timeout=60"
        with gimmal.App("all", url=address).db:  # the apps of one address share their client
            yield address


@pytest.mark.parametrize("route", sorted(ALL))
@pytest.mark.parametrize("name", OBJECTS)
def test_it_returns_equal_or_is_refused_with_advice(
    url: str, caplog: pytest.LogCaptureFixture, name: str, route: str
) -> None:
    caplog.set_level(logging.WARNING)
    build, attempts = OBJECTS[name], count()
    kind = TYPES.get(name, type(build()))

    def send(*arguments: Any, **options: Any) -> None:
        app = gimmal.App(f"{name}-{route}-{next(attempts)}", url=url)
        getattr(Routes(app, caplog), route)(*arguments, **options)

    if route not in REFUSED[name]:
        send(build, kind)
        return
    with pytest.raises(TypeError) as refusal:
        send(build, kind)
    convert = following(str(refusal.value), name)
    if route == "cached_argument":
        assert "Pass key= a function" in str(refusal.value)
        send(build, kind, key=convert)
    else:
        send(lambda: convert(build()), type(convert(build())))


def test_a_download_that_cannot_be_cached_can_still_be_read(url: str) -> None:
    @gimmal.App("downloads", url=url).cached(name="download", ttl=60)
    def download() -> dict[str, Any]:
        return OBJECTS["boto3_download"]()

    assert download()["Body"].read() == b"tea"
