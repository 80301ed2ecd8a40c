"""Runs the suites that compare the speed of gimmal with that of other systems."""

import sys

from benchmarks import local_store, production, security, storage, structures
from benchmarks.channels import rows as channels
from benchmarks.gateway import rows as gateway
from benchmarks.harness.command import main
from benchmarks.keys import rows as keys
from benchmarks.payments import rows as payments
from benchmarks.queues import rows as queues
from benchmarks.workers import rows as workers, runners as jobs
from benchmarks.writes import rows as writes

if __name__ == "__main__":
    default = [jobs.SUITE, workers.SUITE, keys.SUITE, queues.SUITE, structures.SUITE, channels.SUITE, production.SUITE]
    default += [payments.SUITE, local_store.SUITE]
    sys.exit(main(default, further=[writes.SUITE, storage.SUITE, security.SUITE, gateway.SUITE]))
