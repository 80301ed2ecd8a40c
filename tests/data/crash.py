"""Lets real nodes write a little data, and kills them: `python tests/data/crash.py FOLDER`.

It uses only what every release has, so `PYTHONPATH` may name the code of any of them. The folder gets:

    store       a local store
    cluster     the data directories of three nodes, which have also served a Redis client
    export      the output of `gimmal export` for the store
"""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import gimmal

KEYS = {"text": "Zoë 東京", b"\xff": b"\x00", "nested": {"date": "2026-07-01", "list": [None, True, 1.5]}}
FIELDS = {"name": "Ada", "visits": 7}
LASTING_S = 50 * 365 * 86_400
MESSAGES = ["first", "second"]
NAMES = "n1", "n2", "n3"
PARTITIONS = 4

_GIMMAL = sys.executable, "-m", "gimmal"
_UNNEEDED = shutil.ignore_patterns("*reserve", "*lock", "node.log", "node.version", ".gitignore")
_PATIENCE_S = 60


def write(db):
    db.set_many(KEYS)
    db.set("lasting", 1, ttl=LASTING_S)
    db.hset("hash", mapping=FIELDS)
    with db.transaction() as tx:
        tx.set("from", -5)
        tx.set("to", 5)
    db.queue("work").produce_many(MESSAGES)
    db.incr("counter", 42)  # no later write tells the disks that this one has committed


def check_keys(db):
    assert db.get_many([*KEYS, "from", "to", "counter"]) == KEYS | {"from": -5, "to": 5, "counter": 42}
    assert db.hgetall("hash") == FIELDS
    assert 0 < db.ttl("lasting") <= LASTING_S


def check(db):
    check_keys(db)
    assert [message.payload for message in db.queue("work").peek()] == MESSAGES


def _free_address():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def _retried(call, error):
    end = time.monotonic() + _PATIENCE_S
    while True:
        try:
            return call()
        except error:
            if time.monotonic() > end:
                raise
            time.sleep(0.2)


def _start(stack, *words):
    """Start a command, which is killed at the end."""
    process = subprocess.Popen([*_GIMMAL, *map(str, words)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.kill)


def redis_reply(seeds, command):
    """Return the last line of the reply to one command, from a new gateway."""
    address = _free_address()
    host, port = address.split(":")
    words = "".join(f"${len(word)}\r\n{word}\r\n" for word in command.split())
    with ExitStack() as stack:
        _start(stack, "redis", "--listen", address, "--seeds", seeds, "--insecure", "--timeout", _PATIENCE_S)
        connection = stack.enter_context(_retried(lambda: socket.create_connection((host, port), _PATIENCE_S), OSError))
        connection.sendall(f"*{len(command.split())}\r\n{words}".encode())
        return connection.recv(1_000).decode().split()[-1]


def _connect_to_new_cluster(seeds):
    subprocess.run([*_GIMMAL, "init", "--seeds", seeds], capture_output=True, check=False)  # before 0.9.0, it fails
    return gimmal.connect(seeds, timeout=10)


def _crash_cluster(folder):
    clients, peers = [_free_address() for _ in NAMES], [_free_address() for _ in NAMES]
    with ExitStack() as stack:
        for name, client, peer in zip(NAMES, clients, peers, strict=True):
            addresses = "--client", client, "--peer", peer, "--pubsub", _free_address(), "--join", ",".join(peers)
            cluster = "--expect", len(NAMES), "--bootstrap", "--partitions", PARTITIONS
            _start(stack, "node", "--name", name, "--data-dir", folder / name, *addresses, *cluster)
        db = _retried(lambda: _connect_to_new_cluster(",".join(clients)), gimmal.GimmalError)
        assert redis_reply(",".join(clients), "SET greeting hello") == "+OK"
        write(db)


def _crash_store(store, export):
    db = gimmal.open(store, timeout=_PATIENCE_S)
    write(db)
    export.write_bytes(subprocess.check_output([*_GIMMAL, "export", "--seeds", f"gimmal://{store}"]))
    node = int((store / "data" / "lock").read_text())
    os.kill(node, signal.SIGSTOP)  # `open` would replace a killed node at once
    return node


def main(folder):
    with tempfile.TemporaryDirectory() as name:
        written = Path(name)
        _crash_cluster(written / "cluster")
        node = _crash_store(written / "store", written / "export")
        try:
            shutil.copytree(written, folder, ignore=_UNNEEDED)
        finally:
            os.kill(node, signal.SIGKILL)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    os._exit(0)  # the clients would wait for their nodes
