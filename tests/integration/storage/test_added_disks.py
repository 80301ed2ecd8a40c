"""A cluster without data directories gets them in a rolling restart, as `docs/how-to/operations.md` describes."""

from pathlib import Path

import pytest

from tests.doc_reader import Reader

PEERS = "127.0.0.1:7701,127.0.0.1:7711,127.0.0.1:7721"


def start(number: int, *, has_disk: bool) -> str:
    flags = f"--name n{number} --listen 127.0.0.1:77{number}0 --expect 3 --join {PEERS}"
    return f"gimmal node {flags}{f' --data-dir n{number}' if has_disk else ' --storage memory'} &\nn{number}=$!\n"


def block(tag: str, text: str) -> str:
    return f"```{tag}\n{text}```\n\n"


@pytest.mark.slow
def test_the_data_survives_a_restart_of_all_nodes_afterwards(tmp_path: Path) -> None:
    def in_sync(number: int) -> str:
        return block("console", f"$ gimmal health --in-sync --node 127.0.0.1:77{number}0\n...: serving\n")

    page = block("bash", "".join(start(number, has_disk=False) for number in range(3)))
    page += in_sync(0) + block("console", "$ gimmal set greeting hello\nOK\n")
    for number in range(3):
        page += in_sync(number) + block("bash", f"kill $n{number} && wait $n{number}\n{start(number, has_disk=True)}")
    page += in_sync(0)
    page += block("bash", "kill -9 $n0 $n1 $n2; wait\n" + "".join(start(number, has_disk=True) for number in range(3)))
    page += in_sync(0) + block("console", "$ gimmal get greeting\nhello\n")
    with Reader(page, tmp_path) as reader:
        reader.read()
