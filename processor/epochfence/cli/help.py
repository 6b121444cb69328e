"""`epochfence help`: prints the same page as --help."""

from typing import Annotated, Any

import typer

from epochfence.cli._parser_errors import describe_unknown_command


def register(app: typer.Typer) -> None:
    app.command("help", epilog="Example: epochfence help audit find")(print_help)


def print_help(
    context: typer.Context,
    names: Annotated[list[str] | None, typer.Argument(metavar="COMMAND...", help="Default: list all commands.")] = None,
) -> None:
    """Print the help of a command."""
    current: Any = context.find_root()
    for name in names or ():
        if not hasattr(current.command, "get_command"):
            break
        command = current.command.get_command(current, name)
        if command is None:
            current.fail(describe_unknown_command(name, current))
        current = typer.Context(command, parent=current, info_name=name)
    typer.echo(current.get_help())
