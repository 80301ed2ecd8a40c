"""Followed logs, ephemeral keys and tenants with credentials that cover only some names."""

import pytest

from gimmal import PermissionDenied
from gimmal.client.core.calls import Call
from gimmal.store.ephemeral import RENEW_EPHEMERAL
from gimmal.testing import LocalCluster

CALL_S = 30.0

pytestmark = pytest.mark.slow


def test_logs_ephemeral_keys_and_tenants_need_the_permissions_for_their_names():
    with LocalCluster(1, auth=True, partitions=1) as cluster:
        key_file = cluster.new_key_file("web", read=["r:*", "rw:*"], write=["w:*", "rw:*"], produce=["jobs"])
        with cluster.connect(timeout=CALL_S) as ops, cluster.connect(key_file=key_file, timeout=CALL_S) as web:
            ops.rpush("r:log", 1)
            assert [entry.value for entry in web.follow("r:log", timeout=0)] == [1]
            assert web.rpush("w:log", 1, offset=0) == 1
            with web.ephemeral("rw:ada", 1), ops.ephemeral("secret", 2):
                assert web.ephemerals("rw:") == {"rw:ada": 1}
                renewal = RENEW_EPHEMERAL, (b"rw:ada", bytes(8), b"secret", bytes(8)), 1_000
                for forbidden in (
                    lambda: next(web.follow("w:log")),  # an error that it retried would never end
                    lambda: web.rpush("r:log", 2, offset=1),
                    lambda: web.ephemerals(""),
                    lambda: web.ephemerals("r"),
                    lambda: web.ephemeral("r:ada").__enter__(),
                    lambda: web._run(Call([(0, renewal)], list), None),
                    lambda: web.queue("other").produce(1, tenant="a"),
                ):
                    with pytest.raises(PermissionDenied):
                        forbidden()

            jobs = ops.queue("jobs", max_in_flight_per_tenant=1)
            jobs.produce_many(["a1", "a2"], tenant="a")
            with web.transaction() as tx:
                tx.produce("jobs", "b", tenant="b")
            web.queue("jobs", max_in_flight_per_tenant=9).produce("c", tenant="c")  # it may not change the limit
            assert [message.payload for message in jobs.consume_many(9)] == ["a1", "b", "c"]
            ops.queue("other").produce(1, tenant="a")
            assert [(one.name, one.settings["max_in_flight_per_tenant"]) for one in web.queues()] == [("jobs", 1)]
