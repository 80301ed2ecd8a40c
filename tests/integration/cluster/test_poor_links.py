"""`gimmal doctor` names both ends of a slow or broken link."""

import json

import pytest

from gimmal.cli import main
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until


@pytest.mark.slow
def test_doctor_names_a_poor_link_until_it_is_repaired(capsys: pytest.CaptureFixture[str]) -> None:
    def diagnosis() -> tuple[int, list[str]]:
        status = main(["doctor", "--seeds", cluster.seeds, "--json"])
        notes = json.loads(capsys.readouterr().out)["notes"]
        return status, [note.partition(":")[0] for note in notes if note.startswith("the link")]

    with LocalCluster(partitions=8) as cluster:
        cluster.slow("n1", "n3", 0.12)
        wait_until(lambda: diagnosis() == (1, ["the link between n1 and n3 is slow"]), "it is named")
        cluster.heal()
        cluster.partition(["n2"], ["n3"], one_way=True)
        wait_until(lambda: diagnosis() == (1, ["the link between n2 and n3 is broken or very slow"]), "it is named")
        cluster.heal()
        wait_until(lambda: diagnosis() == (0, []), "all is well")
