"""The transfers of leadership that wait for the log of their partition."""

from gimmal.replication.alter_partition import AlterPartitionQueue
from gimmal.replication.replica import Replica


class LeadershipTransfers:
    """Holds back each leadership transfer until the partition's log is replicated, then queues it in `alter_queue`.

    The leader stops serving at once. But it asks the meta group for the transfer only when its whole log has committed,
    so that clients need not repeat writes. There are two exceptions:

    - If the leader's disk is slow, the leader waits only until the followers have the whole log.
    - A leader that is cut off from its followers does not wait for its log at all. The rest of the log cannot commit,
      and the followers already have all committed entries.
    """

    def __init__(self, alter_queue: AlterPartitionQueue) -> None:
        self._alter_queue = alter_queue
        self.waiting: dict[Replica, bool] = {}  # the value says whether the leader is cut off

    def begin(self, replica: Replica, target: str, *, is_cut_off: bool) -> None:
        """Stop serving a partition, to make node `target` its leader.

        `is_cut_off` says that the reason for the transfer is that this node cannot reach its followers.
        """
        assert replica.leader_state is not None, "only a leader transfers its leadership"
        replica.leader_state.transferee = target
        self.waiting[replica] = is_cut_off

    def request(self, *, has_slow_disk: bool) -> None:
        """Queue a request to the meta group for each waiting transfer whose partition's log is replicated far enough.

        A transfer also waits while an ISR change of its partition is undecided.
        """
        for replica, is_cut_off in list(self.waiting.items()):
            leader_state, last = replica.leader_state, replica.log.last
            if leader_state is None or not leader_state.transferee:
                del self.waiting[replica]
            elif leader_state.pending_isr is None and (
                is_cut_off or replica.commit == last or (has_slow_disk and leader_state.is_replicated(last))
            ):
                del self.waiting[replica]
                view = leader_state.view
                self._alter_queue.request_leader(replica.partition, view.epoch, view.version, leader_state.transferee)
