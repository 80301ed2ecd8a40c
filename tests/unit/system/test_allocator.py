"""Buffers of large messages are reused, so that their pages are not faulted in again."""

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import resource, sys
from gimmal.system.allocator import reuse_large_buffers
if sys.argv[1:]:
    reuse_large_buffers()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(50):
    copies = [b"x" * size for size in range(1_000_000, 1_000_004)]
    del copies
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def page_faults(*arguments: str) -> int:
    return int(subprocess.check_output([sys.executable, "-c", PROGRAM, *arguments]))


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the thresholds are those of glibc")
def test_large_buffers_cause_page_faults_only_once() -> None:
    assert 10 * page_faults("reuse") < page_faults()
