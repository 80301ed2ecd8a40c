"""`python -m tests.tour` shows the write that ARCHITECTURE.md describes."""

import re

import pytest

from tests import tour


@pytest.mark.slow
@pytest.mark.source_only
def test_the_tour_follows_a_write_to_all_three_stores(capsys: pytest.CaptureFixture[str]) -> None:
    tour.main()
    during, after = capsys.readouterr().out.split("The call has returned")
    steps = re.findall(r"(?<=receives )\w+|ClientCore\.start|Log\.append|Keys\.put", during)
    assert steps == [
        *("ClientCore.start", "Request", "Log.append"),
        *("Append", "Log.append") * 2,
        *("AppendAck", "AppendAck", "Keys.put", "Reply"),
    ]
    assert after.count("Keys.put") == 2
