"""Runs the suites about keys, queues, channels, storage and security."""

import sys

from benchmarks import security, storage
from benchmarks.channels import rows as channels
from benchmarks.harness.command import main
from benchmarks.keys import rows as keys
from benchmarks.queues import rows as queues

if __name__ == "__main__":
    sys.exit(main([keys.SUITE, queues.SUITE, channels.SUITE], further=[storage.SUITE, security.SUITE]))
