"""A slow meta group: repeated requests and waiting entries must not slow it down further."""

from typing import Any

import pytest

from gimmal.cluster.meta import commands, group, partition_commands
from gimmal.cluster.raft import COMMAND
from gimmal.wire import peer_messages as messages
from tests.harness.cluster.meta_states import registration
from tests.harness.cluster.single_node import joined
from tests.unit.cluster.meta.test_lease_grants import Leader

ISR_CHANGE = (partition_commands.ALTER_ISR, "d", 1, 1, ((0, 1, 1, (("a", 1),)),))


def test_a_repeated_request_is_not_proposed_again_while_it_is_in_progress() -> None:
    leader = Leader()
    raft = leader.meta.group.raft
    leader.confirm()
    before = raft.last_index
    for _ in range(3):
        leader.take(messages.MetaRequest(*messages.BLANK, 7, ISR_CHANGE), sender="d")
    assert raft.last_index == before + 1
    leader.confirm()
    decided = [message.number for _, message in leader.sent if isinstance(message, messages.MetaReply)]
    assert decided == [7]
    leader.take(messages.MetaRequest(*messages.BLANK, 8, ISR_CHANGE), sender="d")
    assert raft.last_index == before + 2, "another request is proposed"


def test_isr_changes_are_not_checked_to_find_an_address(monkeypatch: pytest.MonkeyPatch) -> None:
    node = joined()
    entries = ((3, COMMAND, (commands.REGISTER, tuple(registration("e")))), *[(3, COMMAND, ISR_CHANGE)] * 10)
    append = messages.AppendEntries(*messages.RAFT_BLANK, "b/1", node.core.control.meta.voter, 3, 0, 0, 0, 1, entries)
    node.take(append)
    checked: list[Any] = []

    def is_well_formed(command: tuple[Any, ...]) -> bool:
        checked.append(command[0])
        return commands.is_well_formed(command)

    monkeypatch.setattr(group, "is_well_formed", is_well_formed)
    assert node.core.control.addresses.of_voter("e/1") == "e:7701"
    assert checked == [commands.REGISTER]
