"""A replica confirms a leader only if it can know that no later one exists."""

from gimmal.replication import verify_leader
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.replication_messages import VerifyLeader


def test_a_node_whose_replica_has_moved_away_confirms_no_leader() -> None:
    assert verify_leader.reply_to(VerifyLeader(*BLANK, 1, ((5, 3),)), {}).refused == (5,)
