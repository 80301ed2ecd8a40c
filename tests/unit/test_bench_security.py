"""The table of the security rows."""

from benchmarks.channels_rounds import ChannelRound
from benchmarks.rounds import Round
from benchmarks.security import Cost, cost_of, lines_of


def test_an_admin_key_is_compared_with_no_keys_and_rights_with_an_admin_key() -> None:
    counts = {"gimmal-rights": 1_000, "gimmal-open": 1_265, "gimmal-admin": 1_100}
    (line,) = lines_of(Round("secure-get", name, 0, count, 1.0, 0.5, 0.765, 9.0) for name, count in counts.items())
    assert line[:3] == ["serial GET", "1,265", "1000.0"]
    assert line[3:] == ["0.87 (0.87)", "1.15 (1.15)", "met", "0.91 (0.91)", "1.10 (1.10)", "MISSED"]


def test_the_cost_of_a_message_includes_its_subscribers() -> None:
    each = ChannelRound("secure-channel-1", "gimmal-open", 0, (), 1_000, 2.0, 1.0, 2.0, 5.0)
    assert cost_of(each) == Cost(500, 8_000)
