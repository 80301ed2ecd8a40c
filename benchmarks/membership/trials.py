"""The trials. Each returns figures by column, which depend only on its arguments."""

import math
import random
from collections.abc import Callable
from functools import partial

from benchmarks.harness.metrics import percentile
from benchmarks.membership.network import Network, Node
from gimmal.cluster.membership import Event, MemberDead, MemberSuspected
from gimmal.wire.codec import encode
from gimmal.wire.peer_messages import PeerMessage, View, ViewDigest

Figures = dict[str, float]

WARM_UP_S, HOUR_S, DAY_S = 60.0, 3_600.0, 86_400.0
STALL_EVERY_S = 20.0
STAGES = {"one accuser": (50,), "two accusers": (50, 99), "all nodes": (50, 99, 100)}  # with the reported percentiles
KINDS = {"Ping": "pings", "Ack": "acks", "PingRequest": "ping requests", "Nack": "nacks", "Gossip": "gossip"}


def detection(size: int, loss: float, failures: int, seed: int) -> Figures:
    """Kill and restart one node after another, and return the percentiles of the time to each of the `STAGES`."""
    network, rng = Network(size, seed, loss), random.Random(f"deaths {seed}")
    network.run(WARM_UP_S)
    times = []
    for _ in range(failures):
        network.run(network.now + 3.0 + rng.random())
        victim = network.nodes[rng.choice(sorted(network.nodes))]
        times.append(_detect(network, victim))
        network.restart(victim)
    figures: Figures = {"nodes": size, "failures": failures}
    for stage, percents in STAGES.items():
        figures |= {f"{stage}, p{p}, s": percentile([each[stage] for each in times], p) for p in percents}
    return figures


def _detect(network: Network, victim: Node) -> dict[str, float]:
    failed_at, informed = network.now, set()
    times: dict[str, float] = {}

    def on_event(node: Node, event: Event) -> None:
        if isinstance(event, MemberSuspected) and event.name == victim.name:
            times.setdefault("one accuser", network.now - failed_at)
            if len(node.machine.accusers(victim.name)) > 1:
                times.setdefault("two accusers", network.now - failed_at)
        elif isinstance(event, MemberDead) and event.name == victim.name:
            informed.add(node.name)
            if len(informed) == len(network.nodes) - 1:
                times.setdefault("all nodes", network.now - failed_at)

    network.on_event, victim.is_up = on_event, False
    while "all nodes" not in times:
        network.run(network.now + 0.1)
        assert network.now < failed_at + 300.0, "a failure is not known to all nodes after 300 s"
    return dict.fromkeys(STAGES, math.inf) | times


def traffic(size: int, loss: float, failure_every_s: float, seconds: float, seed: int) -> Figures:
    """Return what a node sends per second. A failed node restarts after half of `failure_every_s`; 0 means none."""
    network = Network(size, seed, loss)
    network.run(WARM_UP_S)
    sent = dict.fromkeys(("messages", "bytes", "full exchange: messages", "full exchange: bytes", *KINDS.values()), 0)

    def on_send(message: PeerMessage) -> None:
        message.cluster, message.destination, message.table_version = bytes(16), 1, 1_000
        prefix = "full exchange: " if isinstance(message, View | ViewDigest) else ""
        sent[f"{prefix}messages"] += 1
        sent[f"{prefix}bytes"] += len(encode(message))
        if kind := KINDS.get(type(message).__name__):
            sent[kind] += 1

    def fail() -> None:
        victim = network.nodes[network.rng.choice(sorted(network.nodes))]
        victim.is_up = False
        network.at(network.now + failure_every_s / 2, network.restart, victim)
        network.at(network.now + failure_every_s, fail)

    network.on_send = on_send
    if failure_every_s:
        fail()
    network.run(WARM_UP_S + seconds)
    return {"nodes": size} | {column: total / (size * seconds) for column, total in sent.items()}


def stalls(size: int, stall_s: float, seconds: float, seed: int) -> Figures:
    """Stall one node in ten repeatedly, with 5 % message loss, and count how often a node is declared failed."""
    network = Network(size, seed, 0.05)
    stalled: list[Node] = []
    false_positives = set()

    def stall_later(node: Node) -> None:
        network.at(network.now + network.rng.expovariate(1 / STALL_EVERY_S), stall, node)

    def stall(node: Node) -> None:
        stalled.append(node)
        network.stall(node, stall_s)
        network.at(node.stalled_until, stall_later, node)

    def on_event(node: Node, event: Event) -> None:
        if isinstance(event, MemberDead):
            false_positives.add((event.name, node.machine.members[event.name].refutation))

    network.on_event = on_event
    for name in sorted(network.rng.sample(sorted(network.nodes), max(1, size // 10))):
        stall_later(network.nodes[name])
    network.run(seconds)
    return {
        "nodes": size,
        "hours": seconds / HOUR_S,
        "stalls": len(stalled),
        "refutations": sum(node.machine.counters["refutations"] for node in network.nodes.values()),
        "false positives": len(false_positives),
        "messages": network.messages,
    }


TRIALS: dict[str, Callable[[int], Figures]] = {
    **{
        f"detection-{size}-{condition}": partial(detection, size, loss, failures)
        for condition, loss in (("rest", 0.0), ("loss", 0.05))
        for size, failures in ((10, 1_000), (100, 500), (1_000, 100))
    },
    **{
        f"traffic-{size}-{condition}": partial(traffic, size, loss, every_s, 600.0)
        for condition, loss, every_s in (("rest", 0.0, 0.0), ("loss", 0.05, 0.0), ("churn", 0.0, 60.0))
        for size in (10, 100, 1_000)
    },
    **{
        f"stalls-{size}-{stall_s}s": partial(stalls, size, stall_s, seconds)
        for stall_s, durations in ((1, (DAY_S, DAY_S, 600.0)), (2, (DAY_S, DAY_S, 600.0)), (3, (DAY_S, HOUR_S, 120.0)))
        for size, seconds in zip((10, 100, 1_000), durations, strict=True)
    },
}
"""Functions of a seed, by name."""
