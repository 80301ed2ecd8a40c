"""Add the folder of the present version to `tests/data`. This is a step of a release."""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import gimmal
from tests import formats
from tests.data import DIRECTORY
from tests.data.writer import write_release


def main() -> None:
    folder = DIRECTORY / gimmal.__version__
    if folder.exists():
        sys.exit(f"{folder} exists, and the files of a release never change: raise the version of gimmal first")
    if not re.fullmatch(r"\d+\.\d+\.\d+", gimmal.__version__):
        sys.exit(f"{gimmal.__version__} is not the version of a release: set one with three numbers first")
    if formats.current() != formats.recorded():
        sys.exit("the formats have changed: run python -m tests.formats first")
    with tempfile.TemporaryDirectory() as written:  # an error leaves no incomplete release
        write_release(Path(written))
        shutil.copy(formats.PATH, written)
        subprocess.run([sys.executable, DIRECTORY / "crash.py", Path(written) / "crashed"], check=True)
        shutil.copytree(written, folder)


if __name__ == "__main__":
    main()
