"""The entry point of the nodes that `LocalCluster` starts: `python -m gimmal.launcher.from_flags --name=n1 ...`.

It takes the flags of `gimmal node` in the form `--flag=value`, and needs none of the packages of the command line.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from gimmal.errors import ConfigError, GimmalError
from gimmal.launcher.services import launch
from gimmal.node.config import load_config

_FAILED: Final = 1
_MISUSED: Final = 2


def main(arguments: Sequence[str]) -> int:
    """Run the node, and return the exit status that `gimmal node` would have."""
    pairs = [argument.removeprefix("--").partition("=") for argument in arguments]
    flags = {name.replace("-", "_"): value for name, _, value in pairs}
    faults_file = flags.pop("testing_faults", None)
    try:
        launch(load_config(flags), Path(faults_file) if faults_file else None)
    except (GimmalError, OSError) as error:
        sys.stderr.write(f"{type(error).__name__}: {error}\n")
        return _MISUSED if isinstance(error, ConfigError) else _FAILED
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
