"""Blocks the peer port of one of three nodes with `nft`, and prints after how many seconds all keys can be written.

`test_firewall.py` runs this program in a network namespace of its own. Its argument is the number of trials.
"""

import subprocess
import sys
import time

from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

_KEYS = [f"key{number}" for number in range(200)]
_RULES = "table inet trial {{ chain input {{ type filter hook input priority 0; tcp dport {port} drop; }}; }}"


def _trial(cluster: LocalCluster, *, is_meta_leader: bool) -> float:
    """Return the time from the start of the block until a write of all keys has succeeded."""
    cluster.wait_healthy()
    cluster.wait_balanced()
    roles = {name: ask_status(address, PATIENCE_S)["meta_role"] for name, address in cluster.addresses.items()}
    name = next(name for name, role in roles.items() if (role == "leader") == is_meta_leader)
    with cluster.connect(timeout=PATIENCE_S) as db:
        wait_until(lambda: all(len(row.in_sync) == 3 for row in db.cluster().partitions), "all replicas are in sync")
        assert any(row.leader == name for row in db.cluster().partitions)
        db.set_many(dict.fromkeys(_KEYS, 0))
        began_s = time.monotonic()
        subprocess.run(["nft", _RULES.format(port=cluster.peers[name].rpartition(":")[2])], check=True)
        db.set_many(dict.fromkeys(_KEYS, 1))
        took_s = time.monotonic() - began_s
        assert all(row.leader != name for row in db.cluster().partitions)
    subprocess.run(["nft", "delete table inet trial"], check=True)
    return took_s


def main() -> None:
    """Run the trials. The first one and each second one block the leader of the meta group."""
    if subprocess.run(["ip", "link", "show", "up"], capture_output=True, check=True).stdout:
        sys.exit("this program changes the firewall: run it in a new network namespace")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with LocalCluster(3, partitions=16, data_dir=True) as cluster:
        for trial in range(int(sys.argv[1])):
            print(_trial(cluster, is_meta_leader=trial % 2 == 0), flush=True)


if __name__ == "__main__":
    main()
