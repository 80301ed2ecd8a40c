"""`gimmal node` runs a node.

Each field of `NodeConfig` becomes a flag. Flags are passed on as text: `gimmal.node.config` merges them with the
environment and the file, and checks them.
"""

import inspect
import os
from pathlib import Path
from typing import Annotated, Any

import typer

from gimmal.cli.app import Json, app, print_json
from gimmal.cli.help_text import GENERAL
from gimmal.errors import ConfigError
from gimmal.node.config import SETTINGS, Setting, flag_of, load_config
from gimmal.system.posix import require_posix

_Config = Annotated[Path | None, typer.Option(metavar="FILE", help="TOML file with settings.", rich_help_panel=GENERAL)]
_TestingFaults = Annotated[Path | None, typer.Option(hidden=True)]
"""Set by `gimmal.testing`. It is a flag only, so no environment variable or file can inject faults."""


def _parameter_of(name: str, setting: Setting, heading: str) -> inspect.Parameter:
    text = f"{setting.help}  [default: {setting.default}]" if setting.default else setting.help
    option = typer.Option(flag_of(name), metavar=setting.parser.metavar or None, help=text, rich_help_panel=heading)
    annotation = Annotated[setting.parser.flag_type | None, option]  # type: ignore[name-defined]
    # The default is None, so that a flag that was not given does not hide the environment or the file.
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)


def _with_setting_flags(command: Any) -> Any:
    """Replace `**flags` by one parameter for each setting, in the signature from which typer builds the options."""
    context, config, *others, _ = inspect.signature(command).parameters.values()
    flags, heading = [], ""
    for name, setting in SETTINGS.items():
        heading = setting.heading or heading
        flags.append(_parameter_of(name, setting, heading))
    command.__signature__ = inspect.Signature([context, config, *flags, *others])
    return command


@app.command()
@_with_setting_flags
def node(
    context: typer.Context,
    *,
    config: _Config = None,
    testing_faults: _TestingFaults = None,
    as_json: Json = False,
    **flags: Any,
) -> None:
    """Run a node until SIGTERM or Ctrl-C.

    A node needs a --data-dir, or --storage memory if it is a cache. With an empty data directory, it joins a cluster
    if it finds one, and otherwise waits for gimmal init.

    For a cluster of three, start each node with its address as --listen, --expect 3, --join with the hosts of all
    three, and a --cluster-key-file. Later nodes need no --expect.

    Order of precedence: flag, environment variable (GIMMAL_MAX_ENTRIES for --max-entries), file (--config or
    GIMMAL_CONFIG), default.
    """
    require_posix("run a node")
    from gimmal.launcher.services import launch  # noqa: PLC0415
    from gimmal.system.endpoints import own_address  # noqa: PLC0415

    # The context has the flags as they were typed. In `flags`, typer has turned an empty path into ".".
    settings = load_config({name: context.params[name] for name in flags}, file=config, own_address=own_address)
    if settings.data_dir is None and settings.storage is None:
        raise ConfigError(
            "the node has no place for its data: set --data-dir DIRECTORY, or --storage memory for a cache that is "
            "empty after a restart. To try gimmal out, run gimmal dev"
        )
    name = launch(settings, testing_faults, notify_socket=os.environ.get("NOTIFY_SOCKET", ""))
    if as_json:
        print_json({"node": name, "stopped": True})
