"""Connections that work, but lead to another node than their name should, because a DNS cache was stale."""

import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import gimmal
from gimmal.client.net import resolver, sockets
from gimmal.client.pubsub import subscriber
from gimmal.system.endpoints import Endpoint, look_up
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until


@pytest.mark.slow
@pytest.mark.parametrize("has_restarted", [False, True])  # until then, both nodes have the same incarnation
def test_calls_and_subscriptions_leave_the_wrong_node(monkeypatch: pytest.MonkeyPatch, *, has_restarted: bool) -> None:
    with LocalCluster(2, partitions=4, replicas=1, auth=True, data_dir=True) as cluster, ExitStack() as stack:
        if has_restarted:
            cluster.kill("n1", "n2")
            for node_name in cluster.names:
                cluster.start(node_name)
            cluster.wait_healthy()
        witness = stack.enter_context(cluster.connect(timeout=PATIENCE_S))
        name = next(name for name in map(str, range(99)) if cluster.leader_of(name) == "n2")
        restricted = cluster.new_key_file("restricted", subscribe=[f"{name}*"])  # its messages are relayed
        (n1,), (n2,) = (node.addresses.values() for node in witness.cluster().nodes)
        stale = {n2.client: n1.client, n2.pubsub: n1.pubsub}
        looked_up = Counter[str]()

        def look_up_in_cache(address: str) -> list[Endpoint]:
            endpoints = look_up(stale.get(address, address))
            looked_up[address] += 1
            return endpoints

        monkeypatch.setattr(sockets, "numeric", lambda address: None)  # each address counts as a name
        monkeypatch.setattr(resolver, "look_up", look_up_in_cache)
        monkeypatch.setattr(subscriber, "SILENT_S", math.inf)  # a subscriber must not leave for another reason
        db = stack.enter_context(cluster.connect(timeout=PATIENCE_S))
        relayed = stack.enter_context(cluster.connect(key_file=restricted, timeout=PATIENCE_S))

        def error_of_a_call() -> str:
            with pytest.raises(gimmal.GimmalError) as caught:
                db.get(name, timeout=0.3)
            return str(caught.value)

        refusal = "this is n1, not n2" if has_restarted else "n1 is not the leader"
        wait_until(lambda: refusal in error_of_a_call(), "the error names the wrong node")
        pool = stack.enter_context(ThreadPoolExecutor())
        subscribing = [pool.submit(client.subscribe, name) for client in (db, relayed)]
        wait_until(lambda: looked_up[n2.pubsub] > 1, "the subscriber has noticed the wrong node")
        stale.clear()
        assert db.set(name, 1)
        subscriptions = [future.result() for future in subscribing]
        witness.publish(name, "news")
        for subscription in subscriptions:
            assert subscription.get(PATIENCE_S).payload == "news"  # type: ignore[union-attr]
