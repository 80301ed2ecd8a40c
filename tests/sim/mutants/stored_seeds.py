"""The file with the seed that detects each mutant. `STORE_COMMAND` writes it."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

STORE_COMMAND: Final = "make sim PART=mutants ARGS=--write"
_FILE: Final = Path(__file__).with_name("seeds.json")


class Detection(NamedTuple):
    """The seed of a schedule that has detected a mutant, and the check that it violated."""

    seed: int
    check: str


def read_detections() -> dict[str, Detection]:
    """Return the stored detections by the name of their mutant."""
    return {name: Detection(**fields) for name, fields in json.loads(_FILE.read_text(encoding="utf-8")).items()}


def write_detections(detections: Mapping[str, Detection]) -> None:
    """Replace the file. Each mutant has one line, so that a diff shows which seeds have changed."""
    lines = [f"  {json.dumps(name)}: {json.dumps(found._asdict())}" for name, found in sorted(detections.items())]
    new = _FILE.with_suffix(".new")
    new.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
    new.replace(_FILE)  # in one step, because searches in other processes read the file meanwhile
