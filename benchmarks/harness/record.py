"""Writes the results of a run, with the facts that a reader needs to judge them."""

import json
import os
import platform
import re
import sys
import tempfile
from contextlib import suppress
from datetime import UTC, datetime
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from statistics import median
from timeit import repeat

import zmq

import gimmal
from benchmarks.servers import NotInstalledError, version_of
from gimmal.wire import codec

RESULTS = Path(__file__).parent.parent / "results"
LIBRARIES = (
    "pyzmq",
    "msgpack",
    "redis",
    "hiredis",
    "valkey-glide",
    "valkey-glide-sync",
    "nats-py",
    "aio-pika",
    "diskcache",
    "grpcio",
    "psycopg",
)


def facts() -> dict[str, str]:
    """Return the command, the machine and the versions. Call it before the run."""
    is_compiled = codec.__file__.endswith(tuple(EXTENSION_SUFFIXES))
    versions = [f"Python {platform.python_version()}", f"libzmq {zmq.zmq_version()}"]
    for library in LIBRARIES:
        with suppress(PackageNotFoundError):
            versions.append(f"{library} {version(library)}")
    for program in ("redis-server", "nats-server", "postgres", "etcd"):
        with suppress(NotInstalledError):
            versions.append(f"{program} {version_of(program)}")
    versions += [path.name.replace("-", " ") for path in Path("/usr/lib/rabbitmq/lib").glob("rabbitmq_server-*")]
    return {
        "gimmal": f"{gimmal.__version__}, {'compiled' if is_compiled else 'not compiled'}",
        "command": f"`python {' '.join(sys.orig_argv[1:])}` at {datetime.now(UTC):%Y-%m-%d %H:%M} UTC",
        "machine": f"{processors()}, Linux {platform.release()}, load {os.getloadavg()[0]:.1f}",
        "disk": f"syncs an appended page in {_sync_ms():.2f} ms",
        "versions": ", ".join(versions),
    }


def processors() -> str:
    """Return the number of cores and their model."""
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text()) or [platform.machine()]
    return f"{os.cpu_count()} cores ({models[0].replace('(R)', '')})"


def _sync_ms() -> float:
    with tempfile.TemporaryFile(buffering=0) as file:
        return 1000 * median(repeat(lambda: os.fdatasync(file), lambda: file.write(bytes(4096)), number=1, repeat=50))


def write_results(stem: Path, head: dict[str, str], sections: list[str], raw: object) -> None:
    """Print the report, and write it to STEM.md and the raw figures to STEM.json."""
    report = "\n\n".join(["\n".join(f"- {name}: {fact}" for name, fact in head.items()), *sections]) + "\n"
    stem.parent.mkdir(parents=True, exist_ok=True)
    Path(f"{stem}.md").write_text(report)
    Path(f"{stem}.json").write_text(json.dumps({**head, "results": raw}) + "\n")
    print(f"{report}\nwritten: {stem}.md, {stem}.json")
