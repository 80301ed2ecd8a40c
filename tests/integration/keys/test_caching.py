"""`get` with `max_age`, and cached functions."""

import asyncio
import pickle
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import make_dataclass
from datetime import timedelta
from functools import partial, wraps
from http import HTTPStatus
from itertools import count
from pathlib import Path
from typing import Any, assert_type
from unittest import mock

import pytest

import gimmal
from gimmal import Client, InvalidArgument, NoRoute
from gimmal.errors import OutOfMemory
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until, watches_waiting


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[Client]:
    with gimmal_cluster.connect(timeout=60.0) as client:
        yield client


def named(name: str, source: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function with entries of its own."""

    def price(item: Any, currency: str = "EUR") -> Any:
        return source(item)

    price.__qualname__ = name.replace(":", "")
    return price


def test_max_age_hides_writes_of_others_but_not_its_own(gimmal_cluster: LocalCluster, db: Client, key: str) -> None:
    recent = partial(db.get, key, "none", max_age=600)
    with gimmal_cluster.connect(timeout=60.0) as other:
        assert recent() == "none"
        other.set(key, [1])
        assert (recent(), db.get(key), db.get(key, max_age=0)) == ("none", [1], [1])
        recent().append("a copy")
        assert recent() == [1]
        db.set(key, 2)
        assert recent() == 2
        other.delete(key)
        assert (recent(), db.delete_prefix(key), recent()) == (2, 0, "none")
    with pytest.raises(InvalidArgument, match="max_age"):
        recent(consistency="any")


@pytest.mark.parametrize("size", [1, 8])
def test_a_transaction_drops_only_its_keys(gimmal_cluster: LocalCluster, db: Client, key: str, size: int) -> None:
    written = [f"{key}{number}" for number in range(size)]
    assert {db.get(name, max_age=600) for name in (key, *written)} == {None}
    with gimmal_cluster.connect(timeout=60.0) as other:
        other.set(key, "unseen")
    with db.transaction() as tx:
        for name in written:
            tx.incr(name)
    assert [db.get(name, max_age=600) for name in (key, *written)] == [None, *[1] * size]


@pytest.mark.slow
def test_a_client_reads_its_writes_while_other_threads_fill_the_cache(db: Client, key: str) -> None:
    is_over = threading.Event()

    def read() -> None:
        while not is_over.is_set():
            db.get(key, max_age=0)

    def in_transaction(number: int) -> None:
        with db.transaction() as tx:
            for name in (key, f"{key}a", f"{key}b"):
                tx.set(name, number)

    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read) for _ in range(3)]
        try:
            for number in range(200):
                (in_transaction if number % 2 else partial(db.set, key))(number)
                assert db.get(key, max_age=600) == number
        finally:
            is_over.set()
        assert [reader.result() for reader in readers] == [None] * 3


def test_a_hit_is_one_request_and_equals_the_miss(db: Client, key: str) -> None:
    source = mock.Mock(side_effect=[(1, 2), None])
    price = db.cached(ttl=600)(named(key, source))
    assert price("tea") == (1, 2)
    with mock.patch.object(db._network_client, "run", wraps=db._network_client.run) as run:
        assert price(currency="EUR", item="tea") == (1, 2)
    assert [call.args[0].name for call in run.call_args_list] == ["get"]
    assert (price("air"), price("air"), source.call_count) == (None, None, 2)
    entries = db.scan(f"cached:{__name__}.{key.replace(':', '')}:")
    assert [500 < db.ttl(entry) <= 600 for entry in entries] == [True] * 2
    assert price.cache_clear() == 2


def test_an_exception_is_not_stored_and_does_not_delay_the_next_call(db: Client, key: str) -> None:
    price = db.cached(lease=600)(named(key, mock.Mock(side_effect=[KeyError, object(), 3])))
    with pytest.raises(KeyError):
        price("tea")
    assert type(price("tea")) is object, "a result that cannot be stored"
    assert price("tea") == 3


def test_a_result_from_before_invalidate_is_not_stored(db: Client, key: str) -> None:
    prices = {"tea": 1}

    def read_and_change(item: str) -> int:
        old = prices[item]
        if old == 1:
            prices[item] = 2
            assert price.invalidate(item)
        return old

    price = db.cached()(named(key, read_and_change))
    assert (price("tea"), price("tea")) == (1, 2)


def wait_for_a_renewal(db: Client, name: str) -> int:
    """Shorten the lease of the one entry of a function, and return when it was renewed."""
    (entry,) = db.scan(f"cached:{name}:")
    assert db.expire(entry, 300)
    wait_until(lambda: db.ttl(entry) > 300, "the lease is renewed")
    return 3


def test_the_lease_is_renewed_while_the_function_runs(
    gimmal_cluster: LocalCluster, db: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gimmal.client.keys.leases._RENEWALS_PER_LEASE", 10_000)
    name, source = key.replace(":", ""), mock.Mock(side_effect=partial(wait_for_a_renewal, db))
    price = db.cached(name=name, lease=timedelta(minutes=10))(named(key, source))
    assert (price(name), price(name), source.call_count, price.cache_clear()) == (3, 3, 1, 1)

    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=60.0) as client:

            @client.cached(name=name, lease=600)
            async def price() -> Any:
                return await asyncio.to_thread(source, name)

            assert (await price(), await price(), source.call_count) == (3, 3, 2)
            assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(use())


def test_a_coroutine_that_blocks_the_loop_loses_its_lease(
    gimmal_cluster: LocalCluster, db: Client, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    name, calls = key.replace(":", ""), count()

    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=60.0) as client:

            @client.cached(name=name, lease=0.05)
            async def price() -> int:
                threading.Event().wait(0.05)
                wait_until(lambda: not db.count(f"cached:{name}:"), "the lease has ended")
                return next(calls)

            assert (await price(), await price()) == (0, 1)

    asyncio.run(use())
    assert "was not renewed in time" in caplog.text


def test_a_waiter_computes_after_its_wait_and_stores_the_result(
    db: Client, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    second = db.cached(name=key, wait=timedelta(milliseconds=50))(named(key, lambda _: "second"))

    def hang(item: str) -> str:
        assert second(item) == "second"
        return "first"

    price = db.cached(name=key, lease=3600)(named(key, hang))
    assert (price("tea"), price("tea")) == ("first", "second")
    assert "no result within wait=0.05 s" in caplog.text


def test_the_waiters_for_a_function_that_fails_run_side_by_side(
    gimmal_cluster: LocalCluster, db: Client, key: str
) -> None:
    calls, all_waiters = count(), threading.Barrier(4, timeout=PATIENCE_S)

    def fail_first(_: str) -> int:
        if not next(calls):
            wait_until(lambda: watches_waiting(gimmal_cluster) >= 4, "the other callers wait")
            raise KeyError
        all_waiters.wait()
        return 3

    price = db.cached(lease=600, wait=600)(named(key, fail_first))
    with ThreadPoolExecutor(5) as pool:
        results = [pool.submit(price, "tea") for _ in range(5)]
    assert sorted(type(result.exception() or result.result()).__name__ for result in results) == [
        "KeyError",
        *["int"] * 4,
    ]
    assert (price("tea"), next(calls)) == (3, 5)


def test_the_functions_of_a_factory_do_not_share_their_results(db: Client) -> None:
    def loader_for(tenant: str) -> Callable[[], str]:
        def load() -> str:
            return tenant

        return load

    with pytest.raises(TypeError, match="name="):
        db.cached()(loader_for("acme"))


def test_a_script_shares_results_with_its_workers_and_with_no_other_script(db: Client, key: str) -> None:
    def script(module: str, file: str) -> Any:
        variables: dict[str, Any] = {"__name__": module, "__file__": file}
        exec("def load(argument): return __file__", variables)
        return db.cached(ttl=600)(variables["load"])

    users, invoices = script("__main__", "users.py"), script("__main__", "invoices.py")
    assert (users(key), invoices(key)) == ("users.py", "invoices.py")
    assert script("__mp_main__", "users.py").invalidate(key)


def test_the_types_of_arguments_count_and_the_order_of_a_dict_does_not(db: Client, key: str) -> None:
    text = db.cached()(named(key, repr))
    arguments = [1, HTTPStatus.OK, 200, (1,), [1], {"a": 1, "b": 2}]
    assert [text(argument) for argument in arguments] == [repr(argument) for argument in arguments]
    assert text.invalidate({"b": 2, "a": 1})


def test_names_and_versions_separate_results(db: Client, key: str) -> None:
    def cache(name: str, version: int | str | None, result: int) -> Any:
        return db.cached(name=name, version=version)(lambda: result)

    ids = [(key, None), (key, 1), (key, "1"), (f"{key}:more", None)]
    assert [cache(*one, result)() for result, one in enumerate(ids)] == [0, 1, 2, 3]
    assert [cache(*one, -1)() for one in ids] == [0, 1, 2, 3]
    assert (cache(key, 1, -1).cache_clear(), cache(*ids[-1], -1)()) == (3, 3)


def test_a_result_that_no_longer_fits_its_class_is_replaced(db: Client, key: str) -> None:
    for fields in (["to"], ["to", "subject"]):
        kind = make_dataclass("Email", [(name, str) for name in fields])
        source = mock.Mock(return_value=kind(*fields))
        function = named(key, source)
        function.__annotations__["return"] = kind
        email = db.cached(name=key)(function)
        assert (email("ada"), email("ada"), source.call_count) == (kind(*fields), kind(*fields), 1)


def test_a_decorator_below_may_change_the_arguments(db: Client, key: str) -> None:
    def price(shop: str, item: str = "tea", currency: str = "EUR") -> str:
        return f"{shop} {item} {currency}"

    @db.cached(name=key)
    @wraps(price)
    def in_dollars(*arguments: Any, **options: Any) -> str:
        return price(*arguments, **({"currency": "USD"} | options))

    assert (in_dollars("north"), in_dollars("north", currency="EUR")) == ("north tea USD", "north tea EUR")
    assert in_dollars.invalidate(shop="north", item="tea")

    @db.cached(name=f"{key}2")
    @wraps(price)
    def in_the_north(*arguments: Any, **options: Any) -> str:
        return price("north", *arguments, **options)

    found = [in_the_north(), in_the_north("air"), in_the_north("air", "tea"), in_the_north(item="air")]
    assert found == ["north tea EUR", "north air EUR", "north air tea", "north air EUR"]


def test_methods_need_a_key_and_results_use_the_serializer(gimmal_cluster: LocalCluster, key: str) -> None:
    with gimmal_cluster.connect(timeout=60.0, serializer=pickle) as db:

        class Shop:
            price: Any = db.cached(ttl=60, key=lambda _, currency: currency)(named(key, lambda _: {1}))

        assert [Shop().price("EUR") for _ in range(2)] == [{1}, {1}]
        with pytest.raises(TypeError, match="key="):
            db.cached(name=key)(named(key, str))(Shop())
        for function in (lambda: 1, asyncio.sleep):
            with pytest.raises(TypeError, match="cannot cache"):
                db.cached()(function)


@pytest.mark.parametrize("result", [2**64, dict.fromkeys(range(1_001)), object()], ids=["integer", "dict", "object"])
def test_a_result_that_cannot_be_stored_is_returned(
    db: Client, key: str, result: object, caplog: pytest.LogCaptureFixture
) -> None:
    function = db.cached(name=key)(lambda: result)
    assert function() is function() is result
    assert caplog.text.count("result cannot be cached") == 1


def test_a_bound_method_needs_a_name(db: Client, key: str) -> None:
    with pytest.raises(TypeError, match="name="):  # else all objects of its class would share their results
        db.cached()("a".join)
    assert db.cached(name=key)("a".join)(["b", "c"]) == "bac"


def test_tasks_share_one_execution_and_replace_a_cancelled_one(gimmal_cluster: LocalCluster, key: str) -> None:
    async def use() -> None:
        db, has_begun, calls = gimmal_cluster.connect_async(timeout=60.0), asyncio.Event(), list[str]()

        @db.cached(ttl=60, name=key, lease=600, wait=600)
        async def length(text: str) -> int:
            calls.append(text)
            if not has_begun.is_set():
                has_begun.set()
                await asyncio.Event().wait()
            return len(text)

        async with db:
            first = asyncio.ensure_future(length(key))
            await has_begun.wait()
            others = asyncio.gather(*(length(key) for _ in range(8)))
            first.cancel()
            assert (await others, len(calls)) == ([len(key)] * 8, 2)

    asyncio.run(use())


@pytest.mark.slow
def test_one_execution_across_a_failover_and_none_cached_in_an_outage(
    directories: Path, report: Callable[[str], None], caplog: pytest.LogCaptureFixture
) -> None:
    may_end = threading.Event()
    source = mock.Mock(side_effect=lambda _: may_end.wait(PATIENCE_S) and 42)
    with (
        LocalCluster(nodes=3) as cluster,
        cluster.connect(timeout=PATIENCE_S) as first,
        cluster.connect(timeout=PATIENCE_S) as second,
        ThreadPoolExecutor(16) as pool,
    ):
        prices = [db.cached(ttl=60, lease=60, wait=600)(named("price", source)) for db in (first, second)]
        results = [pool.submit(price, "tea") for price in prices * 8]
        wait_until(lambda: watches_waiting(cluster) == 15, "the other callers wait")
        (entry,) = first.scan("cached:")
        leader = cluster.leader_of(entry)
        cluster.kill(leader)
        may_end.set()
        assert ([result.result(PATIENCE_S) for result in results], source.call_count) == ([42] * 16, 1)
        report(f"cached: {len(results)} results from {source.call_count} execution, with the leader killed")

        cluster.kill(*(name for name in cluster.addresses if name != leader))
        assert (first.cached(name="other", timeout=0.5)(named("price", source))("tea"), source.call_count) == (42, 2)
        assert "cache not used" in caplog.text


@pytest.mark.slow
def test_a_full_node_does_not_fail_the_call(directories: Path, caplog: pytest.LogCaptureFixture) -> None:
    with LocalCluster(nodes=1, max_memory="1MB") as cluster, cluster.connect() as db:
        price = db.cached(lease=600)(named("price", bytes))
        assert [len(price(2_000_000)) for _ in range(2)] == [2_000_000] * 2
        for size_bytes in (100_000, 5_000, 100, 1):  # until not even a placeholder fits
            with pytest.raises(OutOfMemory):  # noqa: PT012
                for number in range(100):
                    db.set(f"{size_bytes}:{number}", bytes(size_bytes))
        assert price(3) == bytes(3)
    assert "OutOfMemory" in caplog.text


def test_a_recent_result_is_repeated_until_its_own_client_invalidates_it(
    gimmal_cluster: LocalCluster, db: Client, key: str
) -> None:
    compute = partial(next, count(1))
    recent, brief = (db.cached(name=key, max_age=max_age)(compute) for max_age in (600, 1e-9))
    with gimmal_cluster.connect(timeout=60.0) as other:
        elsewhere = other.cached(name=key)(compute)
        assert (elsewhere(), recent(), elsewhere.invalidate(), elsewhere()) == (1, 1, True, 2)
        assert (recent(), db.cached(name=key)(compute)(), brief()) == (1, 2, 2)
    assert (recent.invalidate(), recent(), recent()) == (True, 3, 3)
    assert (recent.cache_clear(), recent()) == (1, 4)


def test_a_recent_placeholder_hides_no_result(gimmal_cluster: LocalCluster, db: Client, key: str) -> None:
    recent = db.cached(name=key, max_age=600, wait=0, lease=600)(lambda: 1 // 0)

    def compute() -> int:
        with pytest.raises(ZeroDivisionError):
            recent()  # reads the placeholder, and writes nothing
        return 7

    with gimmal_cluster.connect(timeout=60.0) as other:
        assert (other.cached(name=key, lease=600)(compute)(), recent()) == (7, 7)


@pytest.mark.parametrize(
    "options", [{"ttl": 1, "max_age": 2}, {"max_age": -1}, {"url": 1}, {"prefix": b""}, {"tll": 1}, {"name": None}]
)
def test_a_mistake_is_refused_without_a_connection(options: dict[str, Any]) -> None:
    options = {"name": "valid", **options}
    with pytest.raises((InvalidArgument, TypeError), match=list(options)[-1]):
        gimmal.cached(**options)(lambda: None)


@pytest.mark.slow
def test_a_function_without_a_client_runs_while_its_store_is_down(
    gimmal_cluster: LocalCluster, db: Client, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    url, numbers = mock.Mock(return_value="gimmal://127.0.0.1:1?timeout=0.05"), count(1)

    @gimmal.cached(url=url, prefix=key, name="plain")
    def plain() -> int:
        return next(numbers)

    @gimmal.cached(url=url, prefix=key, name="awaited")
    async def awaited() -> int:
        return next(numbers)

    async def results() -> list[int]:
        return [assert_type(plain(), int), plain(), assert_type(await awaited(), int), await awaited()]

    url.assert_not_called()
    assert asyncio.run(results()) == [1, 2, 3, 4]
    assert caplog.text.count("cache not used") == 2
    with pytest.raises(NoRoute):
        plain.invalidate()

    url.return_value = f"gimmal://{gimmal_cluster.seeds}?timeout=60"
    with gimmal.shared(url()):
        assert asyncio.run(results()) == [5, 5, 6, 6]
        assert len(list(db.scan(f"{key}cached:"))) == 2
        assert (plain.cache_clear(), asyncio.run(awaited.invalidate())) == (1, True)
