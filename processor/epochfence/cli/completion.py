"""`epochfence completion`: prints Typer's completion script, which calls `cli.main` at each Tab."""

from enum import StrEnum
from typing import Annotated

import typer
from typer.completion import get_completion_script  # type: ignore[attr-defined]

from epochfence.cli._options import COMPLETION_VARIABLE


class Shell(StrEnum):
    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


def register(app: typer.Typer) -> None:
    app.command("completion", epilog="Example: epochfence completion bash")(completion)


def completion(shell: Annotated[Shell, typer.Argument(metavar="SHELL", help="bash, zsh or fish.")]) -> None:
    """Print a shell completion script.

    Add one line to your shell's startup file:

    - bash: `eval "$(epochfence completion bash)"`
    - zsh: `autoload -Uz compinit && compinit && eval "$(epochfence completion zsh)"`
    - fish: `epochfence completion fish | source`
    """
    typer.echo(get_completion_script(prog_name="epochfence", complete_var=COMPLETION_VARIABLE, shell=shell.value))
