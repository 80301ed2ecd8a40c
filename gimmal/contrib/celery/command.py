"""A plugin that makes the `celery` program import gimmal's broker, because kombu has no entry point for transports."""

import click

from gimmal import __version__


@click.command("gimmal")
def version() -> None:
    """Show the version of gimmal, whose URLs work with -b and --result-backend."""
    click.echo(__version__)
