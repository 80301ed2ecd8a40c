"""The load of the write rows. It needs only single writes and reads, which all systems have."""

from binascii import crc_hqx
from time import perf_counter

from benchmarks.harness.rows import Load, Session, WrongReplyError
from benchmarks.writes.clients import WriteClient

KEY_COUNT = 100
VALUE_BYTES = 100
VERIFIED = 10


class Writes(Load):
    """One write after another to keys of 16 bytes. Each value has the number of its write, so a stale one is found."""

    async def open(self, session: Session) -> None:
        """Connect. Systems that share servers have different keys."""
        self._client: WriteClient = await session.connect()
        self.backend_pids += self._client.backend_pids
        owner = crc_hqx(session.system.name.encode(), 0)
        self._keys = [f"key:{owner:04x}{number:08d}" for number in range(KEY_COUNT)]
        self._written = 0

    async def prepare(self, seconds: float) -> None:
        """Warm up. Before the first round, create all keys, for which gimmal also has to open its write sessions."""
        while self._written < KEY_COUNT:
            await self._write_next()
        await super().prepare(seconds)

    async def run(self, seconds: float) -> int:
        """Write at least once."""
        deadline, before = perf_counter() + seconds, self._written
        await self._write_next()
        while perf_counter() < deadline:
            await self._write_next()
        return self._written - before

    async def verify(self) -> None:
        """Read what the last writes have written."""
        for key, value in map(self._write, range(self._written - VERIFIED, self._written)):
            if (got := await self._client.get(key)) != value:
                raise WrongReplyError(key, got, value)

    def _write(self, number: int) -> tuple[str, bytes]:
        return self._keys[number % KEY_COUNT], (b"%d" % number).ljust(VALUE_BYTES, b".")

    async def _write_next(self) -> None:
        key, value = self._write(self._written)
        if not (reply := await self._client.set(key, value)):
            raise WrongReplyError(key, reply, "a confirmation")
        self._written += 1
