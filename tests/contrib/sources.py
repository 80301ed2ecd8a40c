"""Downloads the source distribution of a package, for the tests in it. They are not part of this project."""

import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

_CACHE = Path(sys.prefix) / "sources"


def source_of(package: str, release: str | None = None) -> Path:
    """Return the directory with the source, by default of the installed version. The virtual environment keeps it."""
    release = release or version(package)
    directory = _CACHE / f"{package}-{release}"
    if not directory.exists():
        _CACHE.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as name:
            options = "--quiet", "--disable-pip-version-check", "--no-deps", "--no-binary", package, "--dest", name
            wanted = f"{package}=={release}"
            subprocess.run([sys.executable, "-m", "pip", "download", *options, wanted], check=True)
            (archive,) = Path(name).iterdir()
            subprocess.run(["tar", "--extract", "--file", archive, "--directory", name], check=True)
            (unpacked,) = (path for path in Path(name).iterdir() if path.is_dir())
            shutil.move(unpacked, directory)
    return directory
