"""A cluster with keys: who gets in, what each client may do, and how permissions change."""

import asyncio
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

import gimmal
from gimmal.admin.redundancy import notes
from gimmal.admin.report import fetch_report
from gimmal.admin.requests import ask_log_ends, ask_status
from gimmal.cli import main
from gimmal.errors import AuthenticationFailed, PermissionDenied
from gimmal.security.key_files import client_key_text, write_new
from gimmal.security.key_pairs import ClientKey, KeyPair
from gimmal.system.ports import free_places
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(auth=True, partitions=16) as cluster:
        yield cluster


def test_a_client_has_the_permissions_of_the_access_file(cluster: LocalCluster) -> None:
    key = cluster.new_key_file("web", read=["page:*"], produce=["emails"], subscribe=True)
    with cluster.connect() as admin, cluster.connect(key_file=key) as web:
        admin.set("page:7", "x")
        assert web.get("page:7") == "x"
        assert list(web.scan("page:")) == ["page:7"]
        for refused in (
            lambda: web.set("page:7", "y"),
            lambda: web.get_many(["page:7", "user:7"]),
            lambda: list(web.scan("")),
            lambda: web.queue("emails").consume(timeout=0.0),
            lambda: web.queue("others").produce("x"),
            lambda: web.publish("news", "x"),
            lambda: ask_log_ends(next(iter(cluster.addresses.values())), 5.0, key),
        ):
            with pytest.raises(PermissionDenied, match="client 'web'"):
                refused()
        assert admin.get("page:7") == "x"
        web.queue("emails").produce("hello")
        message = admin.queue("emails").consume()
        assert message is not None
        assert message.payload == "hello"
        with web.subscribe("news") as news:
            admin.publish("news", "hello")
            assert next(iter(news)).payload == "hello"  # type: ignore[union-attr]


def test_a_client_without_the_permission_cannot_subscribe(cluster: LocalCluster) -> None:
    with cluster.connect(key_file=cluster.new_key_file("deaf", publish=["*"])) as client:
        with pytest.raises(PermissionDenied, match="'deaf' lacks the permission 'subscribe'"):
            client.subscribe("news", timeout=30.0)
        assert client.publish("news", "x") == 0


def test_operations_beside_a_refused_one_are_carried_out(cluster: LocalCluster) -> None:
    key = cluster.new_key_file("beside", write=["mine:*"])
    with cluster.connect() as admin, cluster.connect(key_file=key) as client:
        pairs = {f"{owner}:{number}": number for number in range(50) for owner in ("mine", "other")}
        with pytest.raises(PermissionDenied) as caught:
            client.set_many(pairs)
        assert admin.count("other:") == 0
        assert admin.count("mine:") == len(caught.value.done)


def test_a_refused_client_is_told_why(cluster: LocalCluster, tmp_path: Path, report: Callable[[str], None]) -> None:
    times_s = []

    def refusal(cluster: LocalCluster, key: object) -> str:
        began_at = time.monotonic()
        with pytest.raises(AuthenticationFailed) as caught:
            cluster.connect(key_file=key)
        times_s.append(time.monotonic() - began_at)
        return str(caught.value)

    own = KeyPair.create()
    assert "it requires credentials" in refusal(cluster, "")
    accepted = cluster._keys.cluster  # type: ignore[union-attr]
    assert "does not accept the credentials of client 'web'" in refusal(
        cluster, ClientKey("web", own, accepted.publics)
    )
    other = ClientKey("web", accepted.pairs[0], (own.public,))
    assert "it does not have the public key that the key file of 'web' expects" in refusal(cluster, other)
    file = tmp_path / "web.key"
    write_new(file, client_key_text(other))
    with LocalCluster(nodes=1, partitions=16) as open_cluster:
        assert "it uses no authentication" in refusal(open_cluster, file)
    report(f" slowest of {len(times_s)} refusals: {max(times_s):.2f} s (target: 1 s)")


def test_a_withdrawn_key_ends_its_connections_and_a_returned_one_is_used_again(cluster: LocalCluster) -> None:
    keys = cluster._keys
    assert keys is not None
    key = cluster.new_key_file("leaving", read=["*"], write=["*"], subscribe=True)
    granted = keys.access_file.read_text()
    with cluster.connect() as admin, cluster.connect(key_file=key, timeout=30.0) as leaving:
        leaving.set("x", 1)
        news = leaving.subscribe("news")
        before = ask_status(cluster.addresses["n1"], 5.0, keys.cluster.as_client())["connections"]
        keys.replace_access("")
        cluster._checks.wait(lambda: cluster._checks.check_access(keys.digest()), 10.0)
        with pytest.raises(gimmal.GimmalError):
            leaving.get("x", timeout=2.0)
        admin.publish("news", "secret")
        assert int(ask_status(cluster.addresses["n1"], 5.0, keys.cluster.as_client())["connections"]) <= int(before)
        assert admin.get("x") == 1
        keys.replace_access(granted)
        assert leaving.get("x", timeout=30.0) == 1
        while True:
            admin.publish("news", "later")
            event = news.get(timeout=1.0)
            if event is not None and getattr(event, "payload", "") == "later":
                break
            assert getattr(event, "payload", "") != "secret"


def test_an_asyncio_client_continues_when_its_key_is_accepted_again(cluster: LocalCluster) -> None:
    keys = cluster._keys
    assert keys is not None
    key = cluster.new_key_file("async", read=["*"], write=["*"])
    granted = keys.access_file.read_text()

    async def read_forever(client: gimmal.AsyncClient) -> None:
        while True:
            await client.get("x", timeout=1.0)

    async def use() -> None:
        async with cluster.connect_async(key_file=key, timeout=30.0) as client:
            await client.set("x", 1)
            keys.replace_access("")
            with pytest.raises(gimmal.GimmalError):
                await read_forever(client)
            keys.replace_access(granted)
            assert await client.get("x", timeout=30.0) == 1
            assert await asyncio.gather(*(client.set(f"x{number}", number, timeout=30.0) for number in range(100)))

    asyncio.run(use())


def test_an_invalid_access_file_changes_nothing(cluster: LocalCluster) -> None:
    keys = cluster._keys
    assert keys is not None
    key = cluster.new_key_file("staying", read=["*"])
    text = keys.access_file.read_text()
    keys.replace_access("nonsense")
    address, admin = cluster.addresses["n1"], keys.cluster.as_client()
    give_up_at = time.monotonic() + 30
    while not ask_status(address, 5.0, admin)["access_problem"]:
        assert time.monotonic() < give_up_at
        time.sleep(0.1)
    with cluster.connect(key_file=key) as staying:
        assert staying.get("missing") is None
    keys.replace_access(text)


def test_a_node_without_the_key_of_the_cluster_logs_why_it_cannot_join(cluster: LocalCluster, tmp_path: Path) -> None:
    (place,) = free_places(1)
    addresses = [f"--{name}={address}" for name, address in place.by_setting().items()]
    log = tmp_path / "stranger.log"
    stranger = cluster._group.start_node([*addresses, "--name=stranger", f"--join={cluster.peers['n1']}"], log)
    wait_until(lambda: "refuses connections of this node: give both the same cluster key" in log.read_text(), "the log")
    assert "the same cluster key" in str(ask_status(place.client, 30.0)["link_problem"])
    stranger.kill()
    stranger.wait()


def test_status_shows_that_access_files_differ(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = cluster._keys
    assert keys is not None
    monkeypatch.setenv("GIMMAL_KEY_FILE", str(keys.access_file.parent / "cluster.key"))
    report = fetch_report(tuple(cluster.addresses.values()), 5.0)
    assert not [note for note in notes(report) if "access files" in note]
    other = replace(report.nodes[0], status={**report.nodes[0].status, "access_digest": "another"})
    changed = replace(report, nodes=(other, *report.nodes[1:]))
    assert [note for note in notes(changed) if "access files" in note]


def test_the_commands_of_operators_use_the_key_of_a_url(cluster: LocalCluster) -> None:
    assert cluster._keys is not None
    url = f"gimmal://{cluster.addresses['n1']}/?key_file={cluster._keys.access_file.parent / 'cluster.key'}"
    assert main(["status", "--seeds", url]) == 0
    assert main(["health", "--node", url]) == 0
