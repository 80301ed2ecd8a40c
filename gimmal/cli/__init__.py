"""The `gimmal` command.

`app` has the application, the options that commands share, and the printing of results and errors. The other modules
have the commands. They import the client, the node and rich only when a command runs, so that `--help` is fast.
"""

import sys
from collections.abc import Sequence
from importlib.util import find_spec


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command line (default: that of this process) and return its exit status."""
    if not all(map(find_spec, ("typer", "rich"))):
        sys.stderr.write("cannot run the gimmal command: its packages are not installed. pip install 'gimmal[cli]'\n")
        return 2
    from gimmal.cli import (  # noqa: PLC0415 - each adds its commands to the app
        app,
        backup,  # noqa: F401
        channels,  # noqa: F401
        cluster,  # noqa: F401
        doctor,  # noqa: F401
        json_lines,  # noqa: F401
        key_files,  # noqa: F401
        keys,  # noqa: F401
        node,  # noqa: F401
        nodes,  # noqa: F401
        queue_admin,  # noqa: F401
        queues,  # noqa: F401
        rebalance,  # noqa: F401
        recover,  # noqa: F401
        redis,  # noqa: F401
        verify,  # noqa: F401
    )
    from gimmal.cli.demo import command  # noqa: F401, PLC0415

    return app.run(arguments)
