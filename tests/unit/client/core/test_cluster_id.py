"""A client with a `cluster_id` uses no other cluster."""

from dataclasses import replace

import pytest

from gimmal.client.options import cluster_id_of
from gimmal.errors import InvalidArgument, NoRoute
from tests.harness.cluster.fake_network import CLUSTER, FakeClient, World, three_nodes

OTHER = CLUSTER[::-1]
SEEDS = ["h1:1", "h2:1", "h3:1"]
SHORT_ID = CLUSTER.hex()[:8]


def named_client(world: World) -> FakeClient:
    client = world.join(SEEDS, cluster_id=SHORT_ID)
    world.run(2.0)
    return client


def test_a_client_takes_no_first_table_from_another_cluster() -> None:
    world = World(table=three_nodes(cluster=OTHER))
    client = named_client(world)
    assert not client.core.is_served()
    assert all(part in client.core.why_not_ready for part in (SHORT_ID, OTHER.hex(), "update cluster_id"))
    world.become(three_nodes())
    world.run(2.0)
    assert client.core.table == world.table


def test_a_client_waits_for_its_cluster_while_another_one_is_at_its_seeds() -> None:
    world = World(table=replace(three_nodes(), version=1_000))
    client, ours = named_client(world), world.table
    warnings: list[str] = []
    client.core.on_wrong_cluster = warnings.append
    world.become(three_nodes(cluster=OTHER))
    for _ in range(3):
        calls = client.incr("a"), client.get("a"), client.get_any("a"), client.look()
        world.run(10.0)
        for call in calls:
            assert isinstance(call.error(), NoRoute)
            assert all(part in str(call.error()) for part in (CLUSTER.hex(), OTHER.hex(), "update cluster_id"))
        assert client.core.route_directly(world.commands.get("a", None, "linearizable"), world.now) == []
    assert OTHER.hex() in warnings[0]
    read = world.connect().get("a")
    world.run(1.0)
    assert read.result() is None

    world.become(ours)
    write = client.incr("a")
    world.run(3.0)
    assert write.result() == 1


@pytest.mark.parametrize("late", [{"h1:1"}, {"h2:1", "h3:1"}])
def test_a_seed_of_another_cluster_is_ignored(late: set[str]) -> None:
    world = World()
    world.become(three_nodes(cluster=OTHER), ("n1",))
    world.table = three_nodes()
    world.disconnected |= late
    client = named_client(world)
    world.disconnected.clear()
    world.run(2.0)
    refused, served = (client.incr(world.keys_of(address, 1)[0]) for address in ("h1:1", "h2:1"))
    world.run(6.0)
    assert served.result() == 1
    assert OTHER.hex() in str(refused.error())


@pytest.mark.parametrize(
    ("seeds", "given", "expected"),
    [
        ("db1", None, ""),
        ("db1", "0A1B2C3D", "0a1b2c3d"),
        ("gimmal://db1/?cluster_id=0a1b2c3d", None, "0a1b2c3d"),
        ("gimmal://db1/?cluster_id=0a1b2c3d4e", "0a1b2c3d", "0a1b2c3d4e"),
        (f"gimmal:///state?cluster_id={CLUSTER.hex()}", SHORT_ID, CLUSTER.hex()),
    ],
)
def test_the_id_comes_from_the_argument_or_the_url(seeds: str, given: str | None, expected: str) -> None:
    assert cluster_id_of(seeds, given) == expected


@pytest.mark.parametrize(
    ("seeds", "given"),
    [
        *(("db1", given) for given in ("", "0a1b2c3", "production", "0a1b2c3d\n", CLUSTER.hex() + "0")),
        ("gimmal://db1/?cluster_id=", None),
        ("gimmal://db1/?cluster_id=0a1b2c3d", "ffffffff"),
        (["gimmal://db1/?cluster_id=0a1b2c3d", "gimmal://db2/?cluster_id=ffffffff"], None),
    ],
)
def test_an_id_that_names_no_single_cluster_is_refused(seeds: str | list[str], given: str | None) -> None:
    with pytest.raises(InvalidArgument):
        cluster_id_of(seeds, given)
