"""Prints the name of the base image for gimmal's image, and builds it if no image is available.

    BASE_IMAGE=$(python compose/base_image.py)

The name is `BASE_IMAGE` if it is set, else the official slim Python image if the engine has it or can pull it. Without
access to a registry, the script builds a small Debian image with Python from the Debian mirror, once for each set of
locked dependencies. Its pip finds their wheels in the image only, so the Dockerfile is the same in both
cases; its compiler comes from the mirror. Building needs root, `mmdebstrap` and about a minute. Progress goes to
standard error.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
_LOCK = ROOT / "constraints.txt"
OFFICIAL: Final = "python:3.13-slim"
_SUITE: Final = "trixie"
_PYTHON: Final = "3.13"
"""The version of python3 in the suite."""
_MIRROR: Final = "http://deb.debian.org/debian"
_PACKAGES: Final = ("python3", "python3-venv")
_LEFT_OUT: Final = ("/usr/share/doc/*", "/usr/share/man/*", "/usr/share/locale/*", "/usr/share/info/*")
_WHEELS: Final = "usr/share/wheels"


def main() -> int:
    """Print the name of the image. Return exit status 1 if there is no engine, or the image cannot be built."""
    try:
        _check_engine()
        name = os.environ.get("BASE_IMAGE") or _find_or_build()
    except RuntimeError as error:
        _log(str(error))
        return 1
    sys.stdout.write(f"{name}\n")
    return 0


def _check_engine() -> None:
    if shutil.which("docker") is None:
        raise RuntimeError("docker is not installed: apt-get install docker.io")
    version = subprocess.run(["docker", "version"], capture_output=True, text=True, check=False)
    if version.returncode:
        raise RuntimeError(version.stderr.strip().splitlines()[-1])


def _find_or_build() -> str:
    requirements = _requirements()
    recipe = f"{Path(__file__).read_text(encoding='utf-8')}{requirements}{_LOCK.read_text(encoding='utf-8')}"
    own = f"gimmal-base:{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"
    for name in (OFFICIAL, own):
        if _has(name):
            return name
    if _pull(OFFICIAL):
        return OFFICIAL
    _build(own, requirements)
    return own


def _pull(image: str) -> bool:
    _log(f"Pulling {image} ...")
    pulled = subprocess.run(["docker", "pull", "--quiet", image], capture_output=True, text=True, check=False)
    if pulled.returncode:
        _log(f"Cannot pull {image}: {pulled.stderr.strip()}")
    return pulled.returncode == 0


def _has(image: str) -> bool:
    return subprocess.run(["docker", "image", "inspect", image], capture_output=True, check=False).returncode == 0


def _build(name: str, requirements: list[str]) -> None:
    """Build an image from Debian packages and the wheels of the dependencies."""
    if shutil.which("mmdebstrap") is None:
        raise RuntimeError(
            f"cannot pull {OFFICIAL}, and cannot build a replacement without mmdebstrap: apt-get install mmdebstrap"
        )
    if os.geteuid() != 0:
        raise RuntimeError(
            f"cannot pull {OFFICIAL}: run as root to build a replacement, or set BASE_IMAGE to another image"
        )
    _log(f"Building {name} from Debian packages (about a minute, once) ...")
    os.umask(0o022)  # added directories set the modes of the image's directories
    with tempfile.TemporaryDirectory(prefix="gimmal-base-") as directory:
        added, image = Path(directory, "added"), Path(directory, "image.tar")
        _get_wheels(added, requirements)
        left_out = [f"--dpkgopt=path-exclude={pattern}" for pattern in _LEFT_OUT]
        packages = ["--variant=minbase", f"--include={','.join(_PACKAGES)}", f"--customize-hook=sync-in {added} /"]
        _run("mmdebstrap", "--mode=root", *left_out, *packages, _SUITE, str(image), _MIRROR)
        _run("docker", "import", "--change=CMD python3", str(image), name)


def _requirements() -> list[str]:
    """Return the build and runtime requirements of gimmal."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    package = project["project"]
    compile_hook = project["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]
    build = [*project["build-system"]["requires"], *compile_hook["dependencies"]]
    return [*build, *package["dependencies"], *package["optional-dependencies"]["redis"]]


def _get_wheels(tree: Path, requirements: list[str]) -> None:
    """Download the locked wheels, which the Dockerfile demands, and configure the image's pip to find them."""
    wanted = [f"--constraint={_LOCK}", "--only-binary=:all:", f"--python-version={_PYTHON}", f"--dest={tree / _WHEELS}"]
    _run(sys.executable, "-m", "pip", "download", "--disable-pip-version-check", *wanted, *requirements)
    (tree / "etc").mkdir()
    (tree / "etc/pip.conf").write_text(f"[global]\nno-index = true\nfind-links = /{_WHEELS}\n", encoding="utf-8")


def _run(*command: str) -> None:
    """Run a command, and log its output only if it fails."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    if done.returncode:
        _log(done.stdout[-4_000:])
        raise RuntimeError(f"`{command[0]}` failed with exit status {done.returncode}")


def _log(text: str) -> None:
    sys.stderr.write(f"{text}\n")


if __name__ == "__main__":
    sys.exit(main())
