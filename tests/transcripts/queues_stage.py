"""The stage of queues: one queue of one shard, with replicas on three nodes, and its consumers. n1 leads at first.

queue [max_attempts 2] ...      declare the queue with these settings (times in ms)
produce a b [key k] [delay 2] [dedup d] [expires 9] [priority 5]     messages a and b, with the options of `produce`
drop 1                          cancel message 1
consume ada [max 3] [wait 9]    ada requests messages: by default one, for which she waits up to 5 s
resend ada | cancel ada         a duplicate of her last request arrives | she cancels that request
ack ada a | release ada a       ada acknowledges a | requeues it
nack ada a [text] | reject ada a            ada has failed to handle a | and it must not be retried
extend ada a 60                 ada extends her lease to so many seconds from now
forge-ack ben ada a             ben acknowledges a with the token of ada's delivery
connect ada | disconnect ada    the connection on which ada sends KeepAlive opens | closes
run 3 [ada ben]                 let seconds pass, in which these consumers send KeepAlive
cut | heal                      cut n1 off from the other nodes | repair the network
fail-over                       the leader fails, and n2 leads
transfer n3                     the leader transfers its leadership to n3
stats | dead-letters            show the number of messages in each state | the dead letters
redrive 1 | purge 1             requeue so many dead letters | drop them
purge-waiting                   drop all messages that are not in flight
delete-queue | declare          delete the queue | declare a new one with the same name
"""

from collections.abc import Callable, Iterator
from typing import Any

from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import DEAD_LETTERS
from gimmal.wire.messages import KeepAlive, Refusal
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.data_planes import CLUSTER
from tests.harness.cluster.replicated_queue import NOTHING, ReplicatedQueue

GROUP = b"default"
_OPTIONS = ("key", "delay", "dedup", "expires", "priority")


class Stage:
    """Performs the commands above on one `ReplicatedQueue`."""

    def __init__(self) -> None:
        self.on = ReplicatedQueue()
        self.waiting: dict[int, str] = {}  # numbers of consumes without a reply yet: their consumer
        self.requests: dict[str, tuple[int, dict[str, int]]] = {}  # by consumer: the last one
        self.held: dict[tuple[str, str], tuple[int, int]] = {}  # (consumer, payload) -> delivery
        self.commands: dict[str, Callable[..., Iterator[str]]] = {
            "queue": self.queue,
            "produce": self.produce,
            "drop": self.drop,
            "consume": self.consume,
            "resend": self.resend,
            "cancel": self.cancel,
            "ack": self.ack,
            "nack": self.nack,
            "reject": self.reject,
            "release": self.release,
            "extend": self.extend,
            "forge-ack": self.forge_ack,
            "connect": self.connect,
            "disconnect": self.disconnect,
            "run": self.run,
            "cut": self.cut,
            "heal": self.heal,
            "fail-over": self.fail_over,
            "transfer": self.transfer,
            "stats": self.stats,
            "dead-letters": self.dead_letters,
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
        yield from self.replies()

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
        reply = self.on.call(queue_commands.PRODUCE, (delay, expires, int(options.get("priority", 0))), messages)
        if isinstance(reply, Refusal):
            yield f"refused: {reply.name}"
        else:
            yield "produced as " + ", ".join(str(number - self.on.first) for number in reply)

    def drop(self, number: str) -> Iterator[str]:
        is_cancelled = self.on.call(queue_commands.CANCEL_MESSAGE, int(number) + self.on.first)
        yield "cancelled" if is_cancelled else "not cancelled: the message is not waiting"

    def stats(self) -> Iterator[str]:
        counts = self.on.stats()
        counts.pop("oldest_ms")
        yield ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in counts.items() if count) or "nothing"

    def dead_letters(self) -> Iterator[str]:
        for _, payload, _, attempts, retries, failures in self.on.call(DEAD_LETTERS, GROUP, 0, 100):
            told = ", ".join(
                f"{cause} by {consumer.decode()}: {text.decode()}" for consumer, cause, text, _ in failures
            )
            yield f"{payload.decode()}: deliveries {attempts}, failures {retries}; {told}"

    def redrive(self, count: str) -> Iterator[str]:
        yield f"{self.on.call(queue_commands.REDRIVE, GROUP, int(count))} requeued"

    def purge(self, count: str) -> Iterator[str]:
        yield f"{self.on.call(queue_commands.PURGE_DEAD_LETTERS, GROUP, int(count))} dropped"

    def purge_waiting(self) -> Iterator[str]:
        yield f"{self.on.call(queue_commands.PURGE, GROUP)} dropped"

    def delete_queue(self) -> Iterator[str]:
        yield "deleted" if self.on.call(queue_commands.DELETE_QUEUE) else "there is none"

    def declare(self) -> Iterator[str]:
        self.on.call(queue_commands.DECLARE, given_of())
        yield from ()

    # -- consumers

    def consume(self, name: str, *words: str) -> Iterator[str]:
        options = _options(words)
        wanted = {"most": options.get("max", 1), "wait_ms": options.get("wait", 5) * 1000}
        number = self.on.consume(_client(name), consumer=name.encode(), **wanted)
        self.waiting[number] = name
        self.requests[name] = self.on.requests, wanted
        yield from ()

    def resend(self, name: str) -> Iterator[str]:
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

    def forge_ack(self, name: str, holder: str, payload: str) -> Iterator[str]:
        self.held[name, payload] = self.held[holder, payload]
        yield from self._settle(queue_commands.ACK, name, payload)

    def _settle(self, code: int, name: str, payload: str, *more: Any) -> Iterator[str]:
        reply = self.on.call(code, GROUP, _client(name), (self.held[name, payload],), *more)
        if isinstance(reply, Refusal):
            yield f"refused: {reply.name}"
            return
        outcome = reply[0]
        yield "done" if outcome == queue_commands.Outcome.DONE else "stale: this consumer does not hold the message"

    # -- the world

    def run(self, seconds: str, *names: str) -> Iterator[str]:
        self.on.wait(float(seconds), *map(_client, names))
        yield from ()

    def connect(self, name: str) -> Iterator[str]:
        plane = self.on.planes[self.on.leader]
        plane.watch_connections(lambda peer: True, lambda peer: None)
        plane.receive(name.encode(), KeepAlive(CLUSTER, 0, 0, 0, _client(name)), self.on.planes.instant())
        yield from ()

    def disconnect(self, name: str) -> Iterator[str]:
        self.on.planes[self.on.leader].on_connection_ended(name.encode(), self.on.planes.instant())
        yield from ()

    def cut(self) -> Iterator[str]:
        self.on.planes.cuts.add("n1")
        yield from ()

    def heal(self) -> Iterator[str]:
        self.on.planes.cuts.clear()
        self.on.planes.adopt()
        self.on.wait(0.5)
        yield from ()

    def fail_over(self) -> Iterator[str]:
        self.on.fail_over()
        yield "n2 leads"

    def transfer(self, name: str) -> Iterator[str]:
        self.on.transfer_leadership(name)
        yield f"{name} leads"

    def replies(self) -> Iterator[str]:
        """Yield the new replies to the requests of consumers."""
        for number, name in list(self.waiting.items()):
            reply = self.on.planes.replies.get(number, NOTHING)
            if reply == NOTHING:
                continue
            del self.waiting[number]
            if isinstance(reply, Refusal):
                yield f"{name}: refused with {reply.name}"
            elif not reply:
                yield f"{name}: gets nothing"
            for given, token, attempts, retries, _, _, payload in reply if type(reply) is tuple else ():
                self.held[name, payload.decode()] = given, token
                failed = f", failures {retries}" if retries else ""
                yield f"{name}: gets {payload.decode()}, delivery {attempts}{failed}"


def _client(name: str) -> bytes:
    return name.encode().ljust(queue_commands.CLIENT_BYTES, b".")


def _options(words: tuple[str, ...]) -> dict[str, int]:
    return {name: int(value) for name, value in zip(words[::2], words[1::2], strict=True)}
