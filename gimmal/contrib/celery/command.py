"""The entry point for the program `celery`, which imports its plugins first. kombu has none for transports."""

import click

from gimmal import __version__


@click.command("gimmal")
def version() -> None:
    """Show the version of gimmal, whose URLs work with -b and --result-backend."""
    click.echo(__version__)
