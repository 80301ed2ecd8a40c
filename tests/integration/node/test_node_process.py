"""Node processes that are started wrongly, or that lose what they stand on: how they end, and what they say."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import zmq

import gimmal
from gimmal.admin.init import request_cluster
from gimmal.admin.requests import ask_status
from gimmal.cli import main
from gimmal.errors import GimmalError, NoRoute
from gimmal.system.ports import free_places
from gimmal.wire.codec import VERSION, encode
from gimmal.wire.messages import FetchStatus
from tests.integration.waiting import PATIENCE_S, wait_until


def free_addresses(count: int) -> list[str]:
    """Return free addresses. Any of them may be a client address, because its default read port is free too."""
    return [place.client for place in free_places(count)]


def init_if_awaited(address: str, status: dict[str, int | str]) -> int | str | None:
    """Send `gimmal init` to a node whose status asks for it. Return its state."""
    if "gimmal init" in str(status.get("why")):
        request_cluster({address: status}, 10.0, None)
    return status.get("state")


class Node:
    """A node of a test's own, and what it logs."""

    def __init__(self, folder: Path, flags: tuple[str, ...], file_blocks_max: str) -> None:
        ((self.client, self.peer, pubsub, _),) = free_places(1)
        self._log = folder / "node.log"
        limited = ["/bin/sh", "-c", f'ulimit -f {file_blocks_max}; exec "$@"', "gimmal"]
        addresses = [f"--client={self.client}", f"--peer={self.peer}", f"--pubsub={pubsub}"]
        if not any(flag.startswith("--data-dir") for flag in flags):
            flags = ("--storage=memory", *flags)
        # Without -B, the limit would cut the bytecode files that the node writes, and later processes could not import.
        command = [sys.executable, "-B", "-m", "gimmal", "node", *addresses, *flags]  # the later of two flags counts
        with self._log.open("ab") as output:
            self.process = subprocess.Popen([*limited, *command], stdout=output, stderr=output)

    def log(self) -> str:
        return self._log.read_text()

    def status(self) -> dict[str, int | str]:
        try:
            return ask_status(self.client, 10.0)
        except GimmalError:
            return {}

    def wait_until_serving(self) -> None:
        """Wait until the node serves. If it waits for `gimmal init`, send that."""
        wait_until(lambda: init_if_awaited(self.client, self.status()) == "serving", "the node serves")

    def end(self) -> int:
        """Wait until the node has ended by itself."""
        return self.process.wait(PATIENCE_S)


@contextmanager
def node(folder: Path, *flags: str, file_blocks_max: str = "unlimited") -> Iterator[Node]:
    one = Node(folder, flags, file_blocks_max)
    try:
        yield one
    finally:
        one.process.kill()
        one.process.wait()


# --- the data directory


@pytest.mark.slow
def test_a_node_that_cannot_keep_its_promises_any_more_ends(tmp_path: Path) -> None:
    with node(tmp_path, f"--data-dir={tmp_path / 'data'}", "--partitions=256", file_blocks_max="8") as one:
        wait_until(lambda: str(one.status().get("why")).endswith("gimmal init"), "it waits")
        main(["init", "--seeds", one.client, "--timeout=2"])
        assert one.end() == 1
        assert (
            f"JournalError: cannot replace {tmp_path / 'data' / 'journal'}: File too large. The node stops" in one.log()
        )
        assert "is registered" not in one.log()


@pytest.mark.slow
def test_a_data_directory_is_for_one_node(tmp_path: Path) -> None:
    flag = f"--data-dir={tmp_path / 'data'}"
    with node(tmp_path, flag) as first:
        first.wait_until_serving()
        with node(tmp_path, flag) as second:
            assert second.end() == 2
            assert f"in use by another node, process {first.process.pid}" in second.log()
        assert first.status()["state"] == "serving"


@pytest.mark.slow
def test_a_data_directory_belongs_to_the_name_of_its_node(tmp_path: Path) -> None:
    flag = f"--data-dir={tmp_path / 'data'}"
    with node(tmp_path, flag, "--name=n1") as one:
        one.wait_until_serving()
    with node(tmp_path, flag, "--name=n2") as other:
        assert other.end() == 2
        assert "it belongs to node n1" in other.log()
    with node(tmp_path, flag) as unnamed:
        unnamed.wait_until_serving()
        assert unnamed.status()["name"] == "n1"


@pytest.mark.slow
def test_a_node_listens_on_a_host_name(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with node(tmp_path, f"--client={address.replace('127.0.0.1', 'localhost')}") as one:
        one.client = address
        one.wait_until_serving()


@pytest.mark.slow
def test_a_torn_end_of_a_journal_is_cut_and_damage_before_it_is_refused(tmp_path: Path) -> None:
    flag, journal = f"--data-dir={tmp_path / 'data'}", tmp_path / "data" / "journal"
    with node(tmp_path, flag) as one:
        one.wait_until_serving()
        cluster = one.status()["cluster"]
    with journal.open("ab") as file:
        file.write(b"\x00\x00\x00\x40torn")
    with node(tmp_path, flag) as one:
        wait_until(lambda: one.status().get("cluster") == cluster, "the node is what it was")
        assert "truncated 8 bytes of an incomplete record" in one.log()
    content = bytearray(journal.read_bytes())
    content[20] ^= 1
    journal.write_bytes(content)
    with node(tmp_path, flag) as one:
        assert one.end() == 2
        assert "JournalCorrupt: " in one.log()


# --- addresses


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["client", "peer"])
def test_an_address_that_is_taken_is_named_with_the_flag_that_changes_it(tmp_path: Path, setting: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        taken = f"127.0.0.1:{server.getsockname()[1]}"
        with node(tmp_path, f"--{setting}={taken}") as one:
            assert one.end() == 2
            assert f"cannot listen on {taken}: Address already in use" in one.log()
            assert f"set another address with --{setting}" in one.log()


@pytest.mark.slow
def test_a_node_that_is_told_to_join_at_the_address_for_clients_says_what_is_wrong(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    with node(tmp_path, "--name=n1") as one, node(tmp_path / "other", "--name=n2", f"--join={one.client}") as other:
        wait_until(lambda: f"{one.client} is not a peer address" in other.log(), "it says so")
        assert other.status()["state"] == "joining"


@pytest.mark.slow
def test_bad_frames_on_the_address_for_nodes_are_counted_and_told_of_once(tmp_path: Path) -> None:
    with node(tmp_path) as one:
        one.wait_until_serving()
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        with context, context.socket(zmq.DEALER) as stranger:
            stranger.connect(f"tcp://{one.peer}")
            for frame in (b"", b"\x02\x20garbage", encode(FetchStatus(b"", 0, 0, 0))):
                stranger.send(frame)
            stranger.send_multipart([b"two", b"frames"])
            wait_until(lambda: "malformed message on the peer address (1 since the start)" in one.log(), "it is told")
            assert one.status()["state"] == "serving"
        assert one.log().count("malformed message") == 1


def test_a_node_by_itself_ends_well_and_says_so_as_json(tmp_path: Path) -> None:
    with node(tmp_path, "--json", "--name=n1") as one:
        one.wait_until_serving()
        one.process.terminate()
        assert one.end() == 0
        assert json.loads(one.log().splitlines()[-1]) == {"node": "n1", "stopped": True}


# --- signals


@pytest.mark.slow
def test_sighup_stops_a_node_in_an_orderly_way_unless_it_is_ignored(tmp_path: Path) -> None:
    for disposition, cause in ((signal.SIG_DFL, "SIGHUP"), (signal.SIG_IGN, "SIGTERM")):
        (folder := tmp_path / cause).mkdir()
        before = signal.signal(signal.SIGHUP, disposition)  # the node inherits it, as from nohup
        try:
            with node(folder) as one:
                one.wait_until_serving()
                one.process.send_signal(signal.SIGHUP)
                if disposition is signal.SIG_IGN:
                    one.wait_until_serving()
                    one.process.terminate()
                assert one.end() == 0
                assert cause in one.log()
        finally:
            signal.signal(signal.SIGHUP, before)


@pytest.mark.slow
def test_a_service_of_systemd_reports_its_start_and_survives_sighup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (journal := tmp_path / "node.log").touch()
    monkeypatch.setenv("JOURNAL_STREAM", f"{journal.stat().st_dev}:{journal.stat().st_ino}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")  # Linux chooses an abstract address
        systemd.settimeout(PATIENCE_S)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{systemd.getsockname()[1:].decode()}")
        with node(tmp_path, "--partitions=4") as one:
            wait_until(lambda: systemd.recv(4096) == b"STATUS=serving, in sync\nREADY=1", "the start is complete")
            one.process.send_signal(signal.SIGHUP)
            wait_until(lambda: "\n<4>gimmal.node: SIGHUP ignored" in one.log(), "the journal has a warning")
            one.process.terminate()
            assert one.end() == 0
            assert "\n<6>gimmal.node: node node1 stopping: SIGTERM" in one.log()


@pytest.mark.slow
def test_a_node_tells_a_wrong_address_from_missing_nodes(tmp_path: Path) -> None:
    peer, nowhere = free_addresses(2)
    flags = "--expect=3", f"--join={peer.replace('127.0.0.1', 'localhost')}"
    with node(tmp_path, "--name=n1", f"--peer={peer}", *flags) as first:
        wait_until(lambda: bool(first.status().get("node_connections")), "the node has connected to itself")
        wait_until(lambda: first.status().get("link_problem") == "", "it only waits for the others")
        with node(tmp_path, "--name=n2", f"--advertise-peer={nowhere}", *flags) as second:
            wait_until(lambda: nowhere in str(second.status().get("link_problem")), "it names its address")


@pytest.mark.slow
def test_a_voter_expects_no_reply_from_a_node_that_it_only_answers(tmp_path: Path) -> None:
    peers = free_addresses(3)
    common = "--expect=3", "--partitions=4", f"--join={','.join(peers)}"
    flags = [
        (f"--name=n{at}", f"--peer={peer}", f"--data-dir={tmp_path / str(at)}", *common)
        for at, peer in enumerate(peers)
    ]
    with node(tmp_path, *flags[0]) as voter, node(tmp_path, *flags[1]), node(tmp_path, *flags[2]):
        voter.wait_until_serving()
    with node(tmp_path, *flags[0]) as voter, node(tmp_path, "--name=other", *common) as other:
        wait_until(lambda: "node other joins cluster" in other.log(), "the voter has answered")
        assert voter.status()["link_problem"] == ""


# --- one cluster, never two


@pytest.mark.slow
def test_a_first_node_that_restarts_empty_rejoins_or_stops(tmp_path: Path) -> None:
    with node(tmp_path, "--name=n1", "--partitions=4") as first, ExitStack() as stack:
        joining = f"--join={first.peer}"
        others = [stack.enter_context(node(tmp_path, f"--name={name}", joining)) for name in ("n2", "n3")]
        wait_until(lambda: all(one.status().get("meta_role") == "voter" for one in others), "all nodes vote")
        seeds = ",".join(one.client for one in (first, *others))
        cluster = first.status()["cluster"]
        same = "--name=n1", "--partitions=4", f"--client={first.client}", f"--peer={first.peer}"
        first.process.kill()
        first.end()
        with node(tmp_path, *same) as again:
            again.client = first.client
            again.wait_until_serving()
            assert again.status()["cluster"] == cluster
            for one in others:
                one.process.send_signal(signal.SIGSTOP)
        with node(tmp_path, *same) as second:
            second.client = first.client
            second.wait_until_serving()
            with gimmal.connect(seeds, timeout=10.0) as db, db.subscribe("news") as subscription:
                second.process.send_signal(signal.SIGSTOP)  # else it would end before the client has seen both
                for one in others:
                    one.process.send_signal(signal.SIGCONT)
                with pytest.raises(NoRoute, match="the seeds belong to different clusters"):
                    subscription.get(PATIENCE_S)
            second.process.send_signal(signal.SIGCONT)
            assert second.end() == 2
            assert f"it is a member of cluster {cluster}" in second.log()


@pytest.mark.slow
def test_both_clients_refuse_seeds_of_two_clusters(tmp_path: Path) -> None:
    """On a busy machine `connect` can return before the second seed replies. Then a call fails."""

    def read(seeds: str) -> None:
        with gimmal.connect(seeds, timeout=PATIENCE_S) as db:
            for _ in range(10_000):
                db.get("key")

    async def read_async(seeds: str) -> None:
        async with gimmal.connect_async(seeds, timeout=PATIENCE_S) as db:
            for _ in range(10_000):
                await db.get("key")

    with node(tmp_path, "--name=a", "--partitions=4") as one, node(tmp_path, "--name=b", "--partitions=4") as other:
        one.wait_until_serving()
        other.wait_until_serving()
        seeds = f"{one.client},{other.client}"
        with pytest.raises(NoRoute, match="the seeds belong to different clusters"):
            read(seeds)
        with pytest.raises(NoRoute, match="the seeds belong to different clusters"):
            asyncio.run(read_async(seeds))


@pytest.mark.slow
def test_nodes_of_different_protocols_both_name_both_versions(tmp_path: Path) -> None:
    with (
        node(tmp_path, "--name=n1") as first,
        zmq.Context() as context,
        context.socket(zmq.DEALER) as joining,
        context.socket(zmq.ROUTER) as seed,
    ):
        joining.linger = seed.linger = 0
        joining.rcvtimeo = seed.rcvtimeo = int(PATIENCE_S * 1000)
        address = f"127.0.0.1:{seed.bind_to_random_port('tcp://127.0.0.1')}"
        with node(tmp_path, "--name=n2", f"--join={address}"):
            peer, hello = seed.recv_multipart()
            joining.connect(f"tcp://{first.peer}")
            joining.send(bytes([VERSION + 1]) + hello[1:])
            reply = joining.recv()
            seed.send_multipart([peer, bytes([VERSION + 1]) + reply[1:]])
            both = f"unsupported protocol version {VERSION + 1}: this process supports version {VERSION}"
            texts = f"message of a node ignored: {both}", f"{address} refuses this node: {both}"
            wait_until(lambda: all(text in first.log() for text in texts), "both nodes log the versions")
