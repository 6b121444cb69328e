"""`epochfence version`, which also implements --version."""

import typer

from epochfence import __version__
from epochfence.engine.hot_path import get_hot_path_mode


def register(app: typer.Typer) -> None:
    app.command("version", epilog="Example: epochfence version")(print_version)


def print_version() -> None:
    """Print the version."""
    typer.echo(f"epochfence {__version__} (hot path {get_hot_path_mode()})")
