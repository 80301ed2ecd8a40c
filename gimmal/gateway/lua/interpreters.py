"""Runs Lua scripts in a pool of worker processes, and kills a worker whose script exceeds a limit.

The gateway sends RESP to a worker. A worker sends arrays of strings, which are checked like the requests of a client.
The first string says what it is:

    call PROTOCOL ARG...    execute a command; the answer is its reply, or STOP, which ends the script silently
    do PROTOCOL ARG...      the same, but the script ignores the reply unless it is an error
    post PROTOCOL ARG...    the same without an answer: the script runs on. Only if the request allows that
    code                    the script is not in the cache; the answer is its code
    sha1 DATA, log LEVEL TEXT
    reply ITEM...           the script has ended; an item is a marker of RESP, and a value or a number of elements
    invalid REASON          the script does not compile
    abort REASON            the script has exceeded a limit, and the worker exits
"""

import asyncio
import hashlib
import importlib.util
import logging
import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self, TypeAlias

from gimmal.errors import ConfigError, RemoteProtocolError
from gimmal.gateway.encoding import encode
from gimmal.gateway.lua.shebang import split_shebang
from gimmal.gateway.request_parser import RequestParser
from gimmal.gateway.requests import read_request
from gimmal.gateway.resp import (
    REPLY_BYTES_MAX,
    BigNumber,
    Boolean,
    Pairs,
    Reply,
    ReplyError,
    Unordered,
    Unsupported,
    Verbatim,
)
from gimmal.security.escaping import escaped

Call: TypeAlias = Callable[[list[bytes], int, bool], Awaitable[Reply]]
"""Executes a command of a script, for version 2 or 3 of the protocol. It returns an error reply as a value.

The last argument says whether the script ignores any other reply."""

Post: TypeAlias = Callable[[list[bytes], int], Awaitable[None]]
"""Executes a command for which the script does not wait. It raises an exception if the script should have ended."""

WORKERS_MAX: Final = 16
"""Further scripts wait. A script also keeps its worker while it waits for the cluster."""

_START_TIMEOUT_S: Final = 30.0
_CATCH_UP_S: Final = 0.05  # a new worker costs about as much
_STOP: Final = b"!\r\n"
_LOG_LEVELS: Final = {b"0": logging.DEBUG, b"1": logging.DEBUG, b"2": logging.INFO, b"3": logging.WARNING}
_INHERITED: Final = ("LD_LIBRARY_PATH",)  # some builds of Python do not start without it

log: Final = logging.getLogger(__name__)


class ScriptAborted(Unsupported):
    """A script has exceeded a limit, or its worker has died. The caller applies none of its writes."""


class InvalidScript(ReplyError):
    """A script does not compile, so it has not run."""


def find_lupa() -> Path:
    """Return the directory in which lupa is installed, without importing it. Raises ConfigError if there is none."""
    lupa = importlib.util.find_spec("lupa")
    if lupa is None or lupa.origin is None:
        raise ConfigError(
            "the Redis gateway needs the package lupa for scripts. Install gimmal with its extra `redis`, "
            "or run in its environment: pip install lupa"
        )
    return Path(lupa.origin).parents[1]


class Interpreters:
    """The workers of a gateway. They start on demand, and end with the block of `async with`.

    A script may use `seconds_max` of CPU time, and is killed if it sends no command for that long. With the waits for
    its commands, it may take `total_seconds_max`. It may use `bytes_max` of memory, with its arguments and garbage.

    Raises:
        ConfigError: lupa is not installed.
    """

    def __init__(
        self, *, seconds_max: float = 5.0, total_seconds_max: float = 120.0, bytes_max: int = 64 * 2**20
    ) -> None:
        self._arguments = str(find_lupa()), str(bytes_max), str(os.getpid())
        self._seconds_max = seconds_max
        self._total_seconds_max = total_seconds_max
        self._places = asyncio.Semaphore(WORKERS_MAX)
        self._workers: set[_Worker] = set()
        self._idle: list[_Worker] = []
        self._is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closed = True
        for worker in list(self._workers):
            self._discard(worker)

    async def check(self, text: bytes) -> None:
        """Compile a script without running it.

        Raises:
            ReplyError: the script is invalid.
        """
        reply = await self._serve([b"check"], text, None, None)
        if isinstance(reply, ReplyError):
            raise reply

    async def run(
        self, text: bytes, keys: Sequence[bytes], arguments: Sequence[bytes], call: Call, post: Post | None = None
    ) -> Reply:
        """Run a script, and return its reply or its error. An exception of a callback ends the script, and propagates.

        Raises:
            ScriptAborted: the script has exceeded a limit, or its worker has died.
        """
        request: list[Reply] = [b"run", keys, arguments, secrets.randbits(31), self._seconds_max, post and 1]
        return await self._serve(request, text, call, post)

    async def _serve(self, request: list[Reply], text: bytes, call: Call | None, post: Post | None) -> Reply:
        try:
            _, code = split_shebang(text)
        except ReplyError as error:
            return error
        async with self._places:
            worker = await self._take()
            try:
                request = [_sha1(text), *request]
                return await worker.serve(
                    request, code, call, post, seconds_max=self._seconds_max, total_max=self._total_seconds_max
                )
            finally:
                if worker.is_idle:
                    self._idle.append(worker)
                else:
                    self._discard(worker)

    async def _take(self) -> "_Worker":
        if self._is_closed:
            raise _aborted("the gateway is stopping")
        while self._idle:
            worker = self._idle.pop()  # the one that was used last probably has the script in its cache
            if worker.is_alive():
                return worker
            self._discard(worker)
        try:
            worker = await _Worker.start(self._arguments)
        except OSError as error:
            raise _aborted(f"cannot start an interpreter: {error.strerror}") from None
        self._workers.add(worker)
        try:
            await worker.exchange(b"", _START_TIMEOUT_S)
        except BaseException as error:
            self._discard(worker)
            if isinstance(error, TimeoutError):
                raise _aborted("its interpreter did not start in time") from None
            raise
        return worker

    def _discard(self, worker: "_Worker") -> None:
        self._workers.discard(worker)
        worker.kill()


class _Worker:
    """One process, which runs one script at a time."""

    def __init__(
        self, process: "subprocess.Popen[bytes]", reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._process, self._reader, self._writer = process, reader, writer
        self._parser = RequestParser()
        self.is_idle = False

    @classmethod
    async def start(cls, arguments: Sequence[str]) -> Self:
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_connection(sock=ours)
            try:
                process = subprocess.Popen(  # noqa: S603 - our own interpreter and file
                    [sys.executable, "-I", "-S", str(Path(__file__).with_name("worker.py")), *arguments],
                    stdin=theirs.fileno(),
                    stdout=theirs.fileno(),
                    cwd="/",
                    env={name: os.environ[name] for name in _INHERITED if name in os.environ},
                    start_new_session=True,  # Ctrl-C is for the gateway
                )
            except OSError:
                writer.close()
                raise
        return cls(process, reader, writer)

    def is_alive(self) -> bool:
        return self._process.poll() is None

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        if not self._writer.is_closing():
            self._writer.transport.abort()

    async def exchange(self, data: bytes, timeout_s: float) -> list[bytes]:
        """Send bytes, and return the next message of the worker."""
        if timeout_s <= 0:  # a message that has arrived already would be returned in spite of the timeout
            raise TimeoutError
        self._writer.write(data)
        try:
            if (message := self._parser.take(REPLY_BYTES_MAX)) is not None:  # without the cost of a timer
                return message
            async with asyncio.timeout(timeout_s):
                return await read_request(self._reader, self._parser, REPLY_BYTES_MAX)
        except RemoteProtocolError:
            raise _aborted(f"its reply or one of its commands exceeds {REPLY_BYTES_MAX >> 20} MiB") from None
        except TimeoutError:
            raise
        except (EOFError, OSError):
            raise _aborted("its interpreter has died") from None

    async def _answer(self, message: list[bytes], call: Call, post: Post | None) -> bytes:
        """Execute a command of the script, and return what the worker waits for."""
        verb, version, *argv = message
        protocol = 3 if version == b"3" else 2
        try:
            if post and verb == b"post":
                await post(argv, protocol)
                return b""
            return encode(await call(argv, protocol, verb == b"do"), protocol)
        except BaseException:
            await self._stop(message)
            raise

    async def _stop(self, message: list[bytes]) -> None:
        """End a script whose last message was this one. If it has run on and does not wait soon, it is not idle."""
        with suppress(TimeoutError, ScriptAborted):
            while message[:1] == [b"post"]:
                message = await self.exchange(b"", _CATCH_UP_S)
            if is_waiting := message[:1] in ([b"call"], [b"do"], [b"sha1"], [b"log"]):
                self._writer.write(_STOP)
            self.is_idle = is_waiting or message[:1] == [b"reply"]

    async def serve(
        self,
        request: Reply,
        code: bytes,
        call: Call | None,
        post: Post | None,
        *,
        seconds_max: float,
        total_max: float,
    ) -> Reply:
        """Send a request, and answer the messages of the worker until it has the reply."""
        clock = asyncio.get_running_loop().time
        deadline_s, last_call_s = clock() + seconds_max, clock() + total_max
        self.is_idle = False
        data = encode(request, 2)
        while True:
            try:
                message = await self.exchange(data, deadline_s - clock())
            except TimeoutError:
                raise _aborted(f"it ran for more than {seconds_max:g} s") from None
            match message:
                case [b"call" | b"do" | b"post", _protocol, _name, *_] if call:
                    if clock() > last_call_s:  # a loop around a slow command would use up its own time only in hours
                        raise _aborted(f"it ran for more than {total_max:g} s with its commands")
                    data = await self._answer(message, call, post)
                    deadline_s = clock() + seconds_max  # the worker adds up its CPU time, which a busy gateway cannot
                case [b"code"]:
                    data = encode(code, 2)
                case [b"sha1", text]:
                    data = encode(_sha1(text), 2)
                case [b"log", level, line] if level in _LOG_LEVELS:
                    log.log(_LOG_LEVELS[level], "a script says: %s", escaped(_text(line)))
                    data = encode(None, 2)
                case [b"reply", *items]:
                    reply = _reply(iter(items))
                    self.is_idle = True
                    return reply
                case [b"invalid", reason]:
                    self.is_idle = True
                    return InvalidScript(f"ERR Error compiling script (new function): {_text(reason)}")
                case [b"abort", reason]:
                    raise _aborted(_text(reason))
                case _:
                    raise _aborted("its interpreter has sent an invalid message")


def _reply(items: Iterator[bytes]) -> Reply:
    item = next(items)
    value = item[1:]
    match item[:1]:
        case b"$":
            return value
        case b":":
            return int(value)
        case b",":
            return float(value)
        case b"#":
            return Boolean(value == b"t")
        case b"(":
            return BigNumber(_text(value).encode())
        case b"=":
            return Verbatim(value)
        case b"+":
            return _text(value)
        case b"-":
            return ReplyError(_text(value))
        case b"*" | b"~" | b"%" as marker:
            kind = Unordered if marker == b"~" else Pairs if marker == b"%" else list
            return kind([_reply(items) for _ in range(int(value))])
        case _:
            return None


def _text(data: bytes) -> str:
    """Return bytes of a script as one line, which cannot forge a further reply."""
    return data.replace(b"\r", b" ").replace(b"\n", b" ").decode(errors="backslashreplace")


def _sha1(data: bytes) -> bytes:
    return hashlib.sha1(data, usedforsecurity=False).hexdigest().encode()


def _aborted(reason: str) -> ScriptAborted:
    return ScriptAborted(f"ERR the script was stopped, and none of its writes were applied: {reason}")
