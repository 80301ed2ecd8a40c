"""`python -m benchmarks.first_use`: what the wheel installs, and the CPU time of a process up to its first `get`."""

import resource
import subprocess
import tempfile
import venv
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.servers import Gimmal, RedisServer

ROOT = Path(__file__).resolve().parent.parent
ROUNDS = 21


def pip(python: Path, *words: str | Path) -> str:
    """Run pip in an environment, and return its output."""
    return subprocess.check_output([python, "-m", "pip", "--disable-pip-version-check", *words], text=True)


def cpu_ms(python: Path, program: str) -> float:
    """Return the CPU time of a program in a new process."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([python, "-I", "-c", program], check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def main() -> None:
    """Install the wheel, and run the programs in alternating rounds."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        venv.create(directory, with_pip=True)
        python = Path(directory, "bin", "python")
        pip(python, "wheel", "--no-deps", "--wheel-dir", directory, ROOT)
        pip(python, "install", *Path(directory).glob("*.whl"))
        print("installed:", *(line.partition(" @")[0] for line in pip(python, "freeze").splitlines()))
        pip(python, "install", "redis")
        programs = {
            "Python alone": "",
            "gimmal": f"import gimmal; gimmal.connect({Gimmal().start(stack).url!r}).get('key')",
            "redis-py": f"import redis; redis.from_url({RedisServer().start(stack).url!r}).get('key')",
        }
        rounds = [[cpu_ms(python, program) for program in programs.values()] for _ in range(ROUNDS)]
    for name, times_ms in zip(programs, zip(*rounds, strict=True), strict=True):
        print(f"{name:12} {median(times_ms):4.0f} ms of CPU time ({min(times_ms):.0f} to {max(times_ms):.0f})")


if __name__ == "__main__":
    main()
