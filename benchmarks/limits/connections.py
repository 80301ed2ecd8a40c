"""The rows for the limits of clients, connections and nodes.

gimmal's client stays below most of them, so these rows send their own frames.
"""

import asyncio
import sys
from collections.abc import Sequence
from itertools import count

import zmq
import zmq.asyncio

from benchmarks.limits.trial import TAG, Row, Trial, value_of
from benchmarks.processes import start_child
from gimmal.errors import ConfigError, InvalidArgument
from gimmal.hashing import PARTITIONS_DEFAULT, key_slot, partition_of
from gimmal.node.config import load_config
from gimmal.store.keys import GET, SET
from gimmal.store.sessions import END_SESSION, OPEN_SESSION
from gimmal.system.ports import free_places
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import ErrorReply, Message, Refusal, Reply, Request

_KEY = TAG.encode()
_PARTITION = partition_of(key_slot(_KEY), PARTITIONS_DEFAULT)
_NODE_NAME_MAX = 63


class Connection:
    """A connection to the present leader of `TAG`, without flow control or retries."""

    def __init__(self, trial: Trial) -> None:
        self.socket = trial.stack.enter_context(zmq.asyncio.Context.instance().socket(zmq.DEALER))
        self.socket.linger = 0
        self.socket.reconnect_ivl = -1
        self.socket.rcvhwm = 1  # so that unread replies stay in the node
        self.socket.connect(f"tcp://{trial.cluster.addresses[trial.cluster.leader_of(TAG)]}")
        self._numbers = count(2**16)  # all take the same space in a frame
        self._flow_token = 0

    def frame(self, commands: Sequence[Command], session: int = 0) -> bytes:
        """Return a request with these commands."""
        operations = tuple((next(self._numbers), _PARTITION, 0, session, 0, command) for command in commands)
        return encode(Request(b"", 0, 0, 0, self._flow_token, int(1000 * limits.TIMEOUT_MAX_S), operations))

    async def receive(self) -> Message:
        return decode(await self.socket.recv())

    async def results(self, expected: int) -> list[object]:
        """Wait for so many results. That of a refused operation is its `Refusal`."""
        results: list[object] = []
        while len(results) < expected:
            reply = await self.receive()
            assert isinstance(reply, Reply), reply
            self._flow_token = reply.flow_token
            results += [*reply.results, *(Refusal(code) for _, code, _ in reply.refusals)]
        return results

    async def execute(self, commands: Sequence[Command], session: int = 0) -> list[object]:
        """Send commands at once, in as few requests as possible, and return their `results`."""
        for first in range(0, len(commands), limits.OPERATIONS_MAX):
            await self.socket.send(self.frame(commands[first : first + limits.OPERATIONS_MAX], session))
        return await self.results(len(commands))

    async def send_until_closed(self, frame: bytes, times: int) -> None:
        """Send a frame so many times, and wait until the node closes the connection."""
        with self.socket.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            for _ in range(times):
                await self.socket.send(frame, copy=False)
            # libzmq does not report the end of a connection while unread replies fill the socket.
            poller = zmq.asyncio.Poller()
            for socket in (monitor, self.socket):
                poller.register(socket, zmq.POLLIN)
            while monitor not in (ready := dict(await poller.poll(1000 * limits.TIMEOUT_MAX_S))):
                assert ready, "the connection stays open"
                await self.socket.recv()
            self.socket.close()


def _set(value: bytes = b"\0") -> Command:
    return SET, _KEY, value, 0, 0, None


def _accepted(results: list[object]) -> list[object]:
    refusals = {result for result in results if isinstance(result, Refusal)}
    assert not refusals, refusals
    return results


async def pending_writes(trial: Trial) -> None:
    """Writes of a client to a partition without a reply: a hundred times as many wait, with the longest `timeout`."""
    db, total = trial.db, 100 * limits.SESSION_REPLIES_MAX
    with trial.exceeding(InvalidArgument):
        await db.incr(TAG, timeout=limits.TIMEOUT_MAX_S + 1)
    writes = asyncio.gather(*(db.incr(TAG) for _ in range(total)))
    await trial.fail_over()
    assert sorted(await writes) == list(range(1, total + 1))


async def write_sessions(trial: Trial) -> None:
    """Write sessions of a partition. All are replaced at once, and so is that of the bystander."""
    connection, opening = Connection(trial), [(OPEN_SESSION,)] * limits.SESSIONS_MAX
    oldest, *_ = _accepted(await connection.execute(opening))
    assert isinstance(oldest, int)
    trial.begin("exceed")
    sessions = _accepted(await connection.execute(opening))
    assert await connection.execute([_set()], oldest) == [Refusal.SESSION_EXPIRED]
    await trial.fail_over()
    trial.begin("release")
    _accepted(await Connection(trial).execute([(END_SESSION, session) for session in sessions]))


async def network_message(trial: Trial) -> None:
    """Size of a network message, and the operations in it."""

    async def send_largest(connection: Connection) -> bytes:
        others = [_set(bytes(2_000))] * (limits.OPERATIONS_MAX - 1)
        spare_bytes = limits.MESSAGE_BYTES_MAX - len(connection.frame([*others, _set(bytes(2**16))]))
        frame = connection.frame([*others, _set(bytes(2**16 + spare_bytes))])
        assert len(frame) == limits.MESSAGE_BYTES_MAX
        await connection.socket.send(frame)
        _accepted(await connection.results(limits.OPERATIONS_MAX))
        return frame

    connection = Connection(trial)
    largest = await send_largest(connection)
    trial.begin("exceed")
    await connection.socket.send(connection.frame([_set()] * (limits.OPERATIONS_MAX + 1)))
    assert isinstance(await connection.receive(), ErrorReply)
    await connection.send_until_closed(largest + bytes(limits.ENCRYPTION_BYTES + 1), 1)
    await trial.fail_over()
    await send_largest(Connection(trial))


async def unread_requests(trial: Trial) -> None:
    """Requests of a connection that a node has not read: small writes, far faster than it executes them."""

    async def flood() -> None:
        connection = Connection(trial)
        frame = connection.frame([_set(bytes(1_000))] * 1_000)
        trial.begin("reach")
        times = limits.INPUT_BYTES_MAX // len(frame) - 1
        for _ in range(times):
            await connection.socket.send(frame, copy=False)
        await connection.results(times * 1_000)
        trial.begin("exceed")
        await connection.send_until_closed(frame, 8 * times)

    await flood()
    await trial.fail_over()
    await flood()


async def unread_replies(trial: Trial) -> None:
    """Replies that are not read, of each connection and of all together. Then the connections close."""
    size_bytes = 2**20
    await trial.db.set(TAG, value_of(size_bytes))
    reads = [(GET, _KEY)] * (2 * limits.UNREAD_REPLY_BYTES_MAX // size_bytes)
    client_count = 2 * limits.UNREAD_TOTAL_BYTES_MAX // limits.UNREAD_REPLY_BYTES_MAX

    async def fill() -> list[Connection]:
        connections = [Connection(trial) for _ in range(client_count)]
        for connection in connections:
            await connection.socket.send(connection.frame(reads))
        await trial.wait_for("unread_bytes", lambda total: total >= limits.UNREAD_TOTAL_BYTES_MAX)
        assert Refusal.OVERLOADED in await connections[-1].results(len(reads))
        return connections

    connections = await fill()
    await trial.fail_over()
    connections += await fill()
    trial.begin("release")
    for connection in connections:
        connection.socket.close()
    await trial.wait_for("unread_bytes", lambda total: total < size_bytes)


async def node_names(trial: Trial) -> None:
    """Name, zone and networks of a node. A fourth node joins with them, and is killed when it leads partitions."""
    name, (place,) = "n" * _NODE_NAME_MAX, free_places(1)
    further, *networks = (f"net{number}={place.client}/{place.pubsub}" for number in range(limits.NETWORKS_MAX))
    settings = {"name": name, "zone": name, "networks": ",".join(networks), "log_level": "error"}
    settings |= {"join": ",".join(trial.cluster.peers.values()), **place.by_setting()}
    for setting, excess in (("name", "n"), ("zone", "n"), ("networks", f",{further}")):
        with trial.exceeding(ConfigError):
            load_config(settings | {setting: settings[setting] + excess})
    trial.begin("reach")
    flags = [f"--{setting}={value}" for setting, value in settings.items()]
    node = trial.stack.enter_context(start_child([sys.executable, "-m", "gimmal.launcher.from_flags", *flags]))
    trial.stack.callback(node.kill)
    await trial.wait_for("partitions_led", lambda led: led <= PARTITIONS_DEFAULT * 3 // 4)
    await trial.expect_failure(name)
    node.kill()
    await trial.wait_for("partitions_led", lambda led: led == PARTITIONS_DEFAULT)


ROWS: list[Row] = [pending_writes, write_sessions, network_message, unread_requests, unread_replies, node_names]
