"""Builds the images for tests with containers from this source, like those of users."""

import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]
NODE: Final = "gimmal-tests"
SOURCE_NODE: Final = "gimmal-tests-source"
BUILD_S: Final = 900
"""Add this to the timeout of a test that may be the first to need the images: compiling takes 7 minutes of slow CPU."""


class Images(NamedTuple):
    """`node` is the image of users, and `base` its base image."""

    base: str
    node: str
    is_compiled: bool


class NoImagesError(Exception):
    """There is no container engine, or no base image."""


def build_images(*, compiled: bool) -> Images:
    """Build the images. Unchanged ones come from the engine's cache; compiling takes a few minutes.

    Raises:
        NoImagesError: this machine cannot build images.
        AssertionError: a build failed.
    """
    base = find_base_image()
    node, arguments = (NODE, []) if compiled else (SOURCE_NODE, ["--build-arg", "COMPILED="])
    build_image(base, node, "compose/Dockerfile", *arguments, ".")
    return Images(base, node, compiled)


def find_base_image() -> str:
    """Return the name of an image with Python. Raises NoImagesError."""
    script = [sys.executable, str(ROOT / "compose/base_image.py")]
    found = subprocess.run(script, capture_output=True, text=True, check=False)
    if found.returncode:
        raise NoImagesError(found.stderr.strip().splitlines()[-1])
    return found.stdout.strip()


def build_image(base: str, tag: str, dockerfile: str, *more: str) -> None:
    command = ["docker", "build", "--file", dockerfile, "--build-arg", f"BASE_IMAGE={base}", "--tag", tag, *more]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout[-4_000:]}"
