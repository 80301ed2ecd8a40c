"""The stage of queues: one queue of one shard, three nodes that hold it, and consumers; n1 leads at first.

queue [max_attempts 2] ...       declare it, with settings of its own (times in ms)
produce a b [key k] [delay 2] [dedup d] [expires 9] [priority 5]     messages a and b, with the options of `produce`
drop 1                          message 1 is cancelled
consume ada [most 3] [wait 9]   ada asks for a message, and waits for up to 5 s unless said otherwise
again ada                       ada's last question arrives once more
cancel ada                      ada does not want an answer any more
ack ada a | release ada a       ada is done with a | gives it back
nack ada a [text] | reject ada a            a failed | and is not to be tried again
extend ada a 60                 ada needs a for so many seconds from now on
guess ben ada a                 ben names the delivery that ada has, and says that a is done
connect ada | hang-up ada       the connection of ada's keepalives is open from now on | it ends
run 3 [ada ben]                 time passes, in which some say that they are there
cut | mend                      n1 reaches no other node for a while | it does again
fail-over                       n2 leads
hand-over n3                    who leads lets n3 lead
stats | dead                    how many messages are where | the dead letters
redrive 1 | purge 1             so many dead letters are let in again | are dropped
purge-waiting                   all messages are dropped that are not in flight
delete-queue | declare          the queue is deleted | is there again, as a new one
"""

from collections.abc import Callable, Iterator
from typing import Any

from gimmal.store.queues import Settings, commands as queue_commands
from gimmal.wire.messages import KeepAlive, Refusal
from tests.harness.cluster.data_planes import CLUSTER
from tests.harness.cluster.replicated_queue import NOTHING, ReplicatedQueue

GROUP = b"default"
_OPTIONS = ("key", "delay", "dedup", "expires", "priority")


class Stage:
    """Performs the commands above on one `ReplicatedQueue`."""

    def __init__(self) -> None:
        self.on = ReplicatedQueue()
        self.waiting: dict[int, str] = {}  # numbers of consumes without an answer yet: who asked
        self.requests: dict[str, tuple[int, dict[str, int]]] = {}  # by consumer: the last one
        self.held: dict[tuple[str, str], tuple[int, int]] = {}  # (consumer, payload) -> delivery
        self.commands: dict[str, Callable[..., Iterator[str]]] = {
            "queue": self.queue,
            "produce": self.produce,
            "drop": self.drop,
            "consume": self.consume,
            "again": self.again,
            "cancel": self.cancel,
            "ack": self.ack,
            "nack": self.nack,
            "reject": self.reject,
            "release": self.release,
            "extend": self.extend,
            "guess": self.guess,
            "connect": self.connect,
            "hang-up": self.hang_up,
            "run": self.run,
            "cut": self.cut,
            "mend": self.mend,
            "fail-over": self.fail_over,
            "hand-over": self.hand_over,
            "stats": self.stats,
            "dead": self.dead,
            "redrive": self.redrive,
            "purge": self.purge,
            "purge-waiting": self.purge_waiting,
            "delete-queue": self.delete_queue,
            "declare": self.declare,
        }

    def perform(self, command: str, arguments: list[str]) -> Iterator[str]:
        if command not in self.commands:
            raise ValueError(f"{command}: no such command")
        yield from self.commands[command](*arguments)
        yield from self.news()

    # -- the queue

    def queue(self, *words: str) -> Iterator[str]:
        self.on = ReplicatedQueue(**_options(words))
        yield from ()

    def produce(self, *words: str) -> Iterator[str]:
        place = next((place for place, word in enumerate(words) if word in _OPTIONS), len(words))
        options = dict(zip(words[place::2], words[place + 1 :: 2], strict=True))
        key, dedup = (options.get(name, "").encode() for name in ("key", "dedup"))
        messages = tuple((payload.encode(), key, dedup) for payload in words[:place])
        delay, expires = (int(options.get(name, 0)) * 1000 for name in ("delay", "expires"))
        answer = self.on.call(queue_commands.PRODUCE, (delay, expires, int(options.get("priority", 0))), messages)
        if isinstance(answer, Refusal):
            yield f"refused: {answer.name}"
        else:
            yield "taken as " + ", ".join(str(number - self.on.first) for number in answer)

    def drop(self, number: str) -> Iterator[str]:
        is_cancelled = self.on.call(queue_commands.CANCEL_MESSAGE, int(number) + self.on.first)
        yield "cancelled" if is_cancelled else "too late: it does not wait"

    def stats(self) -> Iterator[str]:
        counts = self.on.stats()
        counts.pop("oldest_ms")
        yield ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in counts.items() if count) or "nothing"

    def dead(self) -> Iterator[str]:
        for _, payload, _, attempts, retries, failures in self.on.call(queue_commands.DEAD_LETTERS, GROUP, 0, 100):
            told = ", ".join(
                f"{cause} by {consumer.decode()}: {text.decode()}" for consumer, cause, text, _ in failures
            )
            yield f"{payload.decode()}: given {attempts} times, failed {retries} times; {told}"

    def redrive(self, count: str) -> Iterator[str]:
        yield f"{self.on.call(queue_commands.REDRIVE, GROUP, int(count))} let in again"

    def purge(self, count: str) -> Iterator[str]:
        yield f"{self.on.call(queue_commands.PURGE_DEAD_LETTERS, GROUP, int(count))} dropped"

    def purge_waiting(self) -> Iterator[str]:
        yield f"{self.on.call(queue_commands.PURGE, GROUP)} dropped"

    def delete_queue(self) -> Iterator[str]:
        yield "deleted" if self.on.call(queue_commands.DELETE_QUEUE) else "there is none"

    def declare(self) -> Iterator[str]:
        self.on.call(queue_commands.DECLARE, (None,) * len(Settings._fields))
        yield from ()

    # -- consumers

    def consume(self, name: str, *words: str) -> Iterator[str]:
        options = _options(words)
        wanted = {"most": options.get("most", 1), "wait_ms": options.get("wait", 5) * 1000}
        number = self.on.consume(_client(name), consumer=name.encode(), **wanted)
        self.waiting[number] = name
        self.requests[name] = self.on.requests, wanted
        yield from ()

    def again(self, name: str) -> Iterator[str]:
        request, wanted = self.requests[name]
        number = self.on.consume(_client(name), consumer=name.encode(), request=request, **wanted)
        self.waiting[number] = name
        yield from ()

    def cancel(self, name: str) -> Iterator[str]:
        self.on.call(queue_commands.CANCEL, GROUP, _client(name), self.requests[name][0])
        self.waiting = {number: who for number, who in self.waiting.items() if who != name}
        yield from ()

    def ack(self, name: str, payload: str) -> Iterator[str]:
        yield from self._settle(queue_commands.ACK, name, payload)

    def nack(self, name: str, payload: str, *text: str) -> Iterator[str]:
        yield from self._settle(queue_commands.NACK, name, payload, (True, None), " ".join(text).encode())

    def reject(self, name: str, payload: str) -> Iterator[str]:
        yield from self._settle(queue_commands.NACK, name, payload, (False, None), b"never again")

    def release(self, name: str, payload: str) -> Iterator[str]:
        yield from self._settle(queue_commands.RELEASE, name, payload)

    def extend(self, name: str, payload: str, seconds: str) -> Iterator[str]:
        yield from self._settle(queue_commands.EXTEND, name, payload, int(seconds) * 1000)

    def guess(self, name: str, holder: str, payload: str) -> Iterator[str]:
        self.held[name, payload] = self.held[holder, payload]
        yield from self._settle(queue_commands.ACK, name, payload)

    def _settle(self, code: int, name: str, payload: str, *more: Any) -> Iterator[str]:
        answer = self.on.call(code, GROUP, _client(name), (self.held[name, payload],), *more)
        if isinstance(answer, Refusal):
            yield f"refused: {answer.name}"
            return
        outcome = answer[0]
        yield "done" if outcome == queue_commands.Outcome.DONE else "stale: it is not this consumer's any more"

    # -- the world

    def run(self, seconds: str, *names: str) -> Iterator[str]:
        self.on.wait(float(seconds), *map(_client, names))
        yield from ()

    def connect(self, name: str) -> Iterator[str]:
        plane = self.on.planes[self.on.leader]
        plane.watch_connections(lambda peer: True, lambda peer: None)
        plane.receive(name.encode(), KeepAlive(CLUSTER, 0, 0, 1, _client(name)), self.on.planes.instant())
        yield from ()

    def hang_up(self, name: str) -> Iterator[str]:
        self.on.planes[self.on.leader].on_connection_ended(name.encode(), self.on.planes.instant())
        yield from ()

    def cut(self) -> Iterator[str]:
        self.on.planes.cuts.add("n1")
        yield from ()

    def mend(self) -> Iterator[str]:
        self.on.planes.cuts.clear()
        self.on.planes.adopt()
        self.on.wait(0.5)
        yield from ()

    def fail_over(self) -> Iterator[str]:
        self.on.fail_over()
        yield "n2 leads"

    def hand_over(self, name: str) -> Iterator[str]:
        self.on.transfer_leadership(name)
        yield f"{name} leads"

    def news(self) -> Iterator[str]:
        """What consumers have got, or been told."""
        for number, name in list(self.waiting.items()):
            answer = self.on.planes.replies.get(number, NOTHING)
            if answer == NOTHING:
                continue
            del self.waiting[number]
            if isinstance(answer, Refusal):
                yield f"{name}: is sent away, {answer.name}"
            elif not answer:
                yield f"{name}: gets nothing"
            for given, token, attempts, retries, _, _, payload in answer if type(answer) is tuple else ():
                self.held[name, payload.decode()] = given, token
                failed = f", failed {retries} times before" if retries else ""
                yield f"{name}: gets {payload.decode()}, time {attempts}{failed}"


def _client(name: str) -> bytes:
    return name.encode().ljust(queue_commands.CLIENT_BYTES, b".")


def _options(words: tuple[str, ...]) -> dict[str, int]:
    return {name: int(value) for name, value in zip(words[::2], words[1::2], strict=True)}
