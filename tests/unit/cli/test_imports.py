"""A command finds its module, and imports no other command's."""

import subprocess
import sys

import pytest

from gimmal.cli import COMMANDS_BY_MODULE, application


def test_the_table_has_each_command():
    app = application()
    names = [command.name or command.callback.__name__ for command in app.registered_commands]
    names += [group.typer_instance.info.name for group in app.registered_groups]
    assert sorted(names) == sorted({name for commands in COMMANDS_BY_MODULE.values() for name in commands})


@pytest.mark.slow
@pytest.mark.parametrize("module", COMMANDS_BY_MODULE)
def test_a_module_alone_has_its_commands(module):
    script = f"""
import sys
from gimmal.cli import main
assert not any([main([command, "--help"]) for command in {COMMANDS_BY_MODULE[module]}])
assert {module == "demo.command"} or "gimmal.cli.demo.command" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True, capture_output=True)
