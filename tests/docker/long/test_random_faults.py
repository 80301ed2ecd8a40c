"""The random faults of `tests/integration/faults`, injected into containers and their network."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from tests.compiled import is_compiled
from tests.docker.containers import HarshCluster
from tests.docker.images import Images
from tests.integration.faults import test_key_faults, test_queue_faults

pytestmark = pytest.mark.timeout(0)  # `--minutes` sets the duration, and each wait has its own limit


@pytest.fixture
def minutes(request: pytest.FixtureRequest) -> float:
    return float(request.config.getoption("--minutes"))


@pytest.mark.parametrize("suite", [test_key_faults, test_queue_faults], ids=["keys", "queues"])
def test_random_faults_in_containers(
    suite: Any, minutes: float, images: Images, request: pytest.FixtureRequest, report: Callable[[str], None]
) -> None:
    given = request.config.getoption("--fault-seed")
    seed = random.SystemRandom().getrandbits(32) if given is None else int(given)
    form = " COMPILED=1" if is_compiled() else " FULL=1" if images.is_compiled else ""
    again = f'make faults-docker{form} SEED={seed} MINUTES={minutes:g} ARGS="-k random_faults"'
    report(f"\nfaults of seed {seed}; to repeat this plan: {again}")
    with HarshCluster(
        images.node, test_key_faults.NODES, partitions=test_key_faults.PARTITIONS, data_dir=seed % 2 == 0
    ) as cluster:
        found, nemesis = suite.run_faults(cluster, seed, minutes, report)
        if found:
            logs = [f"end of the log of {name}:\n{test_key_faults.tail(cluster, name)}" for name in cluster.names]
            shown = "\n\n".join([*found, *nemesis.log[-60:], *logs])
            pytest.fail(f"{shown}\n\nto repeat this plan: {again}", pytrace=False)
