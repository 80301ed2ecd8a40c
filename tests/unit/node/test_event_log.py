"""The event log of a node limits its lines, whatever other nodes send."""

from gimmal.node.event_log import EventLog, RateLimit


def test_a_turn_logs_a_limited_number_of_lines_and_counts_the_rest() -> None:
    event_log = EventLog()
    for number in range(1_000):
        event_log.log("info", f"line {number}")
    lines = event_log.drain()
    assert lines[:100] == [("info", f"line {number}") for number in range(100)]
    assert lines[100:] == [("warning", "900 more lines of this turn were not logged")]
    assert event_log.drain() == []
    event_log.log("info", "later")
    assert event_log.drain() == [("info", "later")]


def test_a_subject_is_logged_once_a_minute() -> None:
    event_log = EventLog()
    for second in range(121):
        event_log.log_limited("info", "subject", f"{second}", float(second))
    assert [text for _, text in event_log.drain()] == ["0", "60", "120"]


def test_the_number_of_remembered_subjects_is_limited() -> None:
    event_log = EventLog()
    logged = 0
    for number in range(2_000):
        event_log.log_limited("info", f"subject {number}", "text", number / 1_000)
        logged += len(event_log.drain())
    assert logged == 256
    event_log.log_limited("info", "another", "text", 70.0)
    assert event_log.drain() == [("info", "text")]


def test_each_subject_has_its_own_minute() -> None:
    limit = RateLimit()
    assert limit.allows(b"peer", 100)
    assert not limit.allows(b"peer", 100)
    assert limit.allows(b"another", 101)
    assert not limit.allows(b"peer", 159)
    assert limit.allows(b"peer", 160)
    assert not limit.allows(b"another", 160)
    assert not limit.allows(b"peer", 161)
