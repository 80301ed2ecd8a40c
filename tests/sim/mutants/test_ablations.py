"""The transcript of each rule has another output without the rule."""

import pytest

from tests.changes import changed
from tests.sim.mutants.ablation import Ablation
from tests.sim.mutants.registry import REGISTRIES
from tests.sim.violation import Violation
from tests.transcripts.test_transcripts import HERE, performed, without_output

ROWS = [ablation for registry in REGISTRIES for ablation in registry.ablations if ablation.transcript]


@pytest.mark.parametrize("ablation", ROWS, ids=lambda ablation: ablation.title)
@pytest.mark.source_only
def test_the_transcript_differs_without_the_rule(ablation: Ablation) -> None:
    text = (HERE / f"{ablation.transcript}.txt").read_text(encoding="utf-8")
    script = without_output(text)
    with changed(ablation.changes):
        assert _performed_or_failed(script) != text
    assert performed(script) == text, "the rule is enabled again"


def _performed_or_failed(script: list[str]) -> str:
    try:
        return performed(script)
    except (AssertionError, Violation) as failure:
        return f"violated invariant: {failure}"


@pytest.mark.parametrize("title", ["Replication", "Leases", "Sessions", "Snapshots", "Reassignments"])
def test_every_rule_has_a_transcript(title: str) -> None:
    (registry,) = (registry for registry in REGISTRIES if registry.title == title)
    assert [ablation.title for ablation in registry.ablations if not ablation.transcript] == []
