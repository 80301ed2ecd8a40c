"""How `gimmal doctor` and `gimmal bench` word whether reads are direct."""

from gimmal.admin.read_ports import described


def test_one_line_says_that_all_is_well() -> None:
    assert described({"n1": "", "n2": ""}) == ["reads from here are direct"]


def test_nodes_with_the_same_problem_share_a_line() -> None:
    assert described({"n3": "it is off", "n2": "", "n1": "it is off"}) == [
        "reads from here to n1, n3 are not direct, and so slower: it is off",
        "reads from here to n2 are direct",
    ]


def test_nothing_is_claimed_without_a_check() -> None:
    assert described({}) == []
