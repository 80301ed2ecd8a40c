"""Transcripts: scenarios of the protocols, as scripts in which each command is followed by its output.

    stage raft

    # A comment, and empty lines, are for the reader.
    cluster n1 n2 n3
      n1: follower, term 1

A line at the margin is a command; the indented lines below it are its output. The first command names the stage, which
is the module `<name>_stage.py` beside this one: its class `Stage` performs the other commands. To see what a change of
the code changes, and to write a new transcript, give the commands and let the output be written:

    pytest tests/transcripts --rewrite

Then read the diff. A transcript is a test only of what somebody has read.
"""

import re
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import Protocol

import pytest

HERE = Path(__file__).parent
INDENT = "  "

STANDARD_TERMS = {
    "copy|copies": "replica",
    "owners?": "leader",
    "life|lives": "incarnation",
    # Nodes themselves log "dead by gossip", which is a state of SWIM, and report the state "founding".
    "dies|died|gone|dead(?! letter| by gossip)": "failed",
    "founders?|founded|to found|founding(?!,)": "bootstrap",
    "questions?": "request",
    "answer(s|ed)?": "reply",
    "hand(s|ed)? ?over": "transfer leadership",
    "gives? back": "requeue",
    "taken back": "unfenced",
    "trials?": "pre-vote",
    "patience": "election timeout",
    "programs?": "application",
    "(?-i:I)|me|my|we|you|your": "the name of the message and its fields",
}
"""Patterns of words for which a reader would search the code in vain, each with what to write instead."""


class Performer(Protocol):
    """What a stage's `Stage()` is."""

    def perform(self, command: str, arguments: list[str]) -> Iterable[str]:
        """Do what a command says and return its output, line by line; raise ValueError for one that is not known."""


def without_output(text: str) -> list[str]:
    """The lines of a transcript that somebody wrote: commands, comments, empty lines."""
    return [line for line in text.splitlines() if not line.startswith(INDENT)]


def performed(script: list[str]) -> str:
    """The text of a transcript whose commands have just been performed."""
    stage: Performer | None = None
    lines = []
    for number, line in enumerate(script, 1):
        lines.append(line)
        if not line.strip() or line.startswith("#"):
            continue
        command, *arguments = line.split()
        if stage is None:
            assert command == "stage", f"{line!r}: a transcript begins by naming its stage"
            stage = import_module(f"tests.transcripts.{arguments[0]}_stage").Stage()
            continue
        try:
            lines += [INDENT + output for output in stage.perform(command, arguments)]
        except Exception as reason:
            reason.add_note(f"in command {number} of the script: {line}")
            raise
    return "\n".join(lines) + "\n"


def case_of(path: Path) -> object:
    """The stages with whole nodes take too long for `make test`."""
    has_nodes = {"stage nodes", "stage leases"} & set(path.read_text(encoding="utf-8").splitlines())
    return pytest.param(path, id=path.stem, marks=[pytest.mark.wheel_only] if has_nodes else [])


@pytest.mark.parametrize("path", [case_of(path) for path in sorted(HERE.glob("*.txt"))])
def test_transcript(path: Path, request: pytest.FixtureRequest) -> None:
    expected = path.read_text(encoding="utf-8")
    found = performed(without_output(expected))
    if request.config.getoption("--rewrite"):
        path.write_text(found, encoding="utf-8")
    else:
        assert found.splitlines() == expected.splitlines(), f"{path.name} differs: --rewrite, then read the diff"


def unusual_words(text: str) -> list[str]:
    """Return advice for each word of a text, a command or a file name that has a standard term."""
    words = re.sub(r"[-_#\s]+", " ", text)
    return [
        f"{found[0]}: write {term}"
        for pattern, term in STANDARD_TERMS.items()
        for found in re.finditer(rf"\b({pattern})\b", words, re.IGNORECASE)
    ]


@pytest.mark.rules
def test_transcripts_use_standard_terms() -> None:
    found = [
        f"{path.name}: {advice}"
        for path in sorted(HERE.glob("*.txt"))
        for advice in unusual_words(f"{path.name} {path.read_text(encoding='utf-8')}")
    ]
    assert found == [], "see docs/contributing/style.md#names-and-texts"


@pytest.mark.parametrize("text", ["last_life.txt", "hand-over n2", "# n1 hands\n# over", "  n2 -> n1: I have that"])
def test_an_unusual_word_is_noticed_in_each_part_of_a_transcript(text: str) -> None:
    assert len(unusual_words(text)) == 1


def test_output_is_replaced_and_nothing_else() -> None:
    text = "# why\nstage raft\n\ncluster n1\n  something else\n\n# then\nlog n1\n"
    written = performed(without_output(text))
    assert "something else" not in written
    assert without_output(written) == without_output(text)
    assert performed(without_output(written)) == written


@pytest.mark.parametrize("text", ["cluster n1", "stage raft\ncluster n1\ndance n1", "stage nowhere"])
def test_what_no_stage_knows_is_an_error(text: str) -> None:
    with pytest.raises((AssertionError, ValueError, ImportError)):
        performed(without_output(text))
