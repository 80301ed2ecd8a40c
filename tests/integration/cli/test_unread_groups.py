"""`gimmal doctor` names a group `default` that nobody reads, with the command that removes it."""

import json
import shlex

import pytest

from gimmal.admin import unread_groups
from gimmal.cli import main
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S


@pytest.mark.slow
def test_the_command_that_doctor_names_ends_its_warning(monkeypatch, capsys):
    def warnings():
        capsys.readouterr()
        main(["doctor", "--json", f"--timeout={PATIENCE_S}"])
        return json.loads(capsys.readouterr().out)["unread_groups"]

    monkeypatch.setattr(unread_groups, "UNREAD_AFTER_S", 0.0)
    with LocalCluster(1, partitions=1) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        monkeypatch.setenv("GIMMAL_URL", cluster.seeds)
        queue = db.queue("paid orders")
        queue.create_group("audit")
        queue.produce("tea")
        queue.ack(queue.consume(group="audit"))
        (text,) = warnings()
        assert main(shlex.split(text.partition("run: gimmal ")[2])) == 0
        assert (warnings(), queue.groups()) == ([], ["audit"])
