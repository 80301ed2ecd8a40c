"""With keys, the traffic has no readable data. Logs, errors and the output of commands have no secrets."""

import select
import socket
import threading
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer

import pytest
from zmq.utils import z85

import gimmal
from gimmal.client.options import NO_KEY, find_key
from gimmal.security.key_pairs import KeyPair, encode
from gimmal.system.ports import NodeAddresses, free_places
from gimmal.testing import LocalCluster
from gimmal.testing.local_cluster import ClusterKeys
from tests.integration.node.test_node_process import node
from tests.integration.security.test_hostile import LONG_S
from tests.integration.shell import Shell
from tests.integration.waiting import wait_until

VALUES = {f"known-key-{number:04}": f"known-value-{number:04}" for number in range(1_000)}

pytestmark = pytest.mark.slow


@contextmanager
def recording_proxy(target: str, streams: list[bytearray]) -> Iterator[str]:
    """Return an address that forwards to `target`. Each direction of each connection is added to `streams`."""
    host, _, port = target.rpartition(":")

    class Forwarder(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.create_connection((host, int(port))) as server:
                recorded = {self.request: bytearray(), server: bytearray()}
                streams.extend(recorded.values())
                while True:
                    for source in select.select(list(recorded), [], [])[0]:
                        if not (data := source.recv(65_536)):
                            return
                        recorded[source] += data
                        (self.request if source is server else server).sendall(data)

    with ThreadingTCPServer(("127.0.0.2", 0), Forwarder) as proxy:  # on 127.0.0.1 it could take the port of a node
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            yield f"127.0.0.2:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


@pytest.mark.parametrize("has_keys", [True, False], ids=["keys", "no keys"])
def test_a_proxy_finds_keys_and_values_only_without_encryption(tmp_path: Path, *, has_keys: bool) -> None:
    keys, places = ClusterKeys(tmp_path), free_places(3)
    key = keys.add("web", {"admin": True}) if has_keys else NO_KEY
    traffic: dict[str, list[bytearray]] = {port: [] for port in places[0].by_setting()}
    with ExitStack() as stack:
        proxies = [
            NodeAddresses(*map(stack.enter_context, map(recording_proxy, place, traffic.values()))) for place in places
        ]
        shared = ["--bootstrap", "--expect=3", "--partitions=16", f"--join={','.join(one.peer for one in proxies)}"]
        for number, (place, proxy) in enumerate(zip(places, proxies, strict=True)):
            flags = [f"--{port}={address}" for port, address in place.by_setting().items()]
            flags += [f"--advertise-{port}={address}" for port, address in proxy.by_setting().items()]
            stack.enter_context(node(tmp_path, f"--name=n{number}", *shared, *flags, *(keys.flags if has_keys else ())))
        with gimmal.connect(proxies[0].client, key_file=key, timeout=LONG_S) as db:
            db.set_many(VALUES)
            assert db.get_many(VALUES) == VALUES
            with db.subscribe("news") as news:
                db.publish_many("news", list(VALUES))
                db.publish_many("news", list(VALUES.values()))
                for text in (*VALUES, *VALUES.values()):
                    assert news.get(LONG_S) == gimmal.ChannelMessage("news", text)
    texts = [text.encode() for text in (*VALUES, *VALUES.values())]
    for port, streams in traffic.items():
        recorded = b"".join(streams)
        assert len(recorded) > sum(map(len, texts)), port
        assert sum(text in recorded for text in texts) == (0 if has_keys else len(texts)), port


def forms_of(pair: KeyPair) -> list[str]:
    """Return the ways in which a program could print a secret."""
    return [encode(pair.secret), z85.encode(pair.secret).decode(), pair.secret.hex(), repr(pair.secret)[2:-1]]


def test_no_output_has_a_secret(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level("DEBUG")
    with LocalCluster(auth=True, partitions=16, log_level="debug") as cluster:
        file = cluster.new_key_file("web", write=["page:*"], subscribe=True)
        keys, web = cluster._keys, find_key(file)
        assert keys is not None
        assert web is not None
        stranger = replace(web, pair=KeyPair.create())
        with cluster.connect(key_file=file, timeout=LONG_S) as db, db.subscribe("news") as news:
            db.set("page:7", "x")
            texts = [repr((db, news, db.cluster(), web, keys.cluster, vars(cluster)))]
            for failing in (
                lambda: db.get("page:7"),
                lambda: cluster.connect(key_file=stranger),
                lambda: cluster.connect(key_file=replace(web, cluster=(stranger.pair.public,))),
                lambda: cluster.connect(key_file=file.read_text()),
                lambda: gimmal.connect(f"gimmal://{cluster.seeds}?key_file={web.pair.encoded_secret()}"),
                lambda: gimmal.connect(f"{cluster.seeds}?key_file={web.pair.encoded_secret()}"),
            ):
                with pytest.raises(gimmal.GimmalError) as caught:
                    failing()
                texts += [repr(caught.value), *traceback.format_exception(caught.value)]
        keys.replace_access(f'[clients.web]\nkeys = ["{web.pair.encoded_secret()}"]')
        wait_until(lambda: "access permissions unchanged" in cluster.logs("n1"), "the node has read the invalid file")
        monkeypatch.setenv("GIMMAL_KEY", file.with_name("cluster.key").read_text())
        for words in (("status", "--seeds", cluster.seeds), ("health", "--node", cluster.addresses["n1"])):
            texts.append(str(Shell(capsys).json(*words)))
        assert "access_problem" in texts[-1]
        texts += [Path(f"/proc/{pid}/cmdline").read_text() for pid in cluster.pids.values()]
        texts += [*map(cluster.logs, cluster.names), caplog.text]
    secrets = [form for pair in (web.pair, stranger.pair, *keys.cluster.pairs) for form in forms_of(pair)]
    assert [text for text in texts if any(secret in text for secret in secrets)] == []


@pytest.mark.parametrize(
    ("variable", "command"),
    [("GIMMAL_KEY_FILE", "status"), ("GIMMAL_CLUSTER_KEY_FILE", "node"), ("GIMMAL_CLUSTER_KEY_FILE", "auth new web")],
)
def test_a_secret_in_the_place_of_a_file_name_is_not_printed(
    variable: str, command: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = KeyPair.create()
    monkeypatch.setenv(variable, f'secrets = ["{pair.encoded_secret()}"]')
    status, output, errors = Shell(capsys)(*command.split())
    assert status == 2
    assert encode(pair.secret) not in output + errors
