"""Writes the page of the mutation tests from the list of mutants and their stored seeds."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.sim.mutants.mutant import Mutant
from tests.sim.mutants.registry import GROUPS
from tests.sim.mutants.stored_seeds import STORE_COMMAND, Detection

PAGE: Final = Path(__file__).parents[3] / "docs" / "explanation" / "mutants.md"
_HEAD: Final = """# Mutation tests

Mutation tests show that the other tests can find errors. A mutant is the product with one necessary rule removed. If no
test failed without that rule, the rule would be unnecessary or untested. `make test-all` requires that each mutant on
this page is detected, in at least one of three ways:

- A schedule of a simulator violates a check with the mutant, and passes without it. A schedule runs the product's state
  machines with a network that loses, duplicates and reorders messages, and with nodes that fail and restart.
- A transcript has another output. Transcripts also cover the rules that random schedules rarely need.
- A directed test fails. It sets up the one situation in which the rule matters.

| column | meaning |
|---|---|
| removed rule | the name of the mutant |
| violated check | the check of the simulator that detects the mutant |
| seed | the schedule that violates this check |
| other test | the file in `tests/transcripts` that differs without the rule, or a directed test |

A change of the product can make a seed stale, so that its schedule no longer detects the mutant. The test then searches
for another seed, and fails if it finds none. `{command}` stores the new seeds and writes
this page.

To replay a schedule of replication: `.venv/bin/python -m tests.sim.replication --without "{example}" --seed {seed}`.
"""
_TABLE: Final = "| removed rule | violated check | seed | other test |\n|---|---|---:|---|"


def page(detections: Mapping[str, Detection]) -> str:
    """Return the text of the page."""
    example = GROUPS[0].mutants[0].name
    parts = [_HEAD.format(command=STORE_COMMAND, example=example, seed=detections[example].seed)]
    for group in GROUPS:
        rows = [_row(mutant, detections.get(mutant.name)) for mutant in group.mutants]
        parts.append("\n".join([f"## {group.title}\n", _TABLE, *rows, ""]))
    return "\n".join(parts)


def _row(mutant: Mutant, detection: Detection | None) -> str:
    others = [f"`{mutant.transcript}`"] if mutant.transcript else []
    if mutant.test is not None:
        others.append("directed test")
    seed, check = detection or ("", "")
    return f"| {mutant.name} | {check} | {seed} | {', '.join(others)} |"
