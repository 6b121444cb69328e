"""`epochfence demo`: runs the same late-result scenario on a real broker, with and without fencing."""

from typing import Annotated

import typer

from epochfence.cli._options import BootstrapServers
from epochfence.demo.runner import run_demo
from epochfence.demo.signals import Interrupted
from epochfence.settings import load_settings


def register(app: typer.Typer) -> None:
    app.command("demo", epilog="Example: epochfence demo --keep")(demo)


def demo(
    keep: Annotated[bool, typer.Option("--keep", help="Do not delete the topics of this run.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")] = False,
    bootstrap_servers: BootstrapServers = None,
) -> None:
    """Show a ghost write on a real broker, without the fence and with it, and prove the result from the log.

    A ghost write is a late success that overwrites the result of a compensation.

    Uses the configured cluster, else the local broker, else Docker if Java and Maven are missing. Afterwards it stops
    the processes that it started and deletes its topics.

    Exit codes:

    - 0: the log proves the result.
    - 1: it does not.
    """
    try:
        exit_code = run_demo(load_settings(bootstrap_servers=bootstrap_servers), keep=keep, as_json=as_json)
    except Interrupted as interrupted:
        typer.echo("epochfence: interrupted. The demo has stopped everything that it started", err=True)
        exit_code = 128 + interrupted.signum  # the shell convention for an exit by signal
    raise typer.Exit(exit_code)
