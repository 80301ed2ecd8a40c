"""A firewall blocks the peer port of a node. It can still send, and clients still reach it."""

import shutil
import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.tiers import ROOT

NAMESPACE = ("unshare", "--user", "--map-root-user", "--net")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_all_keys_can_be_written_again(full: bool, report: Callable[[str], None]) -> None:
    if not all(map(shutil.which, ("ip", "nft", "unshare"))):
        pytest.skip("needs ip, nft and unshare: apt-get install iproute2 nftables util-linux")
    if subprocess.run([*NAMESPACE, "nft", "add table inet trial"], check=False).returncode:
        pytest.skip("this machine does not permit a firewall in a user namespace")
    trials = 10 if full else 1
    program = (sys.executable, "-m", "tests.integration.cluster.blocked_port", str(trials))
    done = subprocess.run([*NAMESPACE, *program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    times_s = [float(line) for line in done.stdout.split()]
    report(f"\n  seconds until all keys could be written: {', '.join(f'{one:.2f}' for one in times_s)}")
    assert len(times_s) == trials
    if full:
        assert max(times_s) <= 3.5
