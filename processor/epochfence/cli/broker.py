"""`epochfence broker`: starts, stops and inspects a local single-node Apache Kafka."""

import json
from pathlib import Path
from shlex import quote
from typing import Annotated

import typer

from epochfence.broker import LocalBroker, RunningBroker, default_directory
from epochfence.cli._streams import notify
from epochfence.errors import ClusterError
from epochfence.log.kafka.acls_by_role import ROLES
from epochfence.operations.acls import apply_grants, build_grants, parse_principals
from epochfence.settings import load_settings

broker = typer.Typer(no_args_is_help=True, help="Start, stop or inspect a local single-node Apache Kafka.")

Directory = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        help="Directory of the broker's programs, data and logs. Default: $EPOCHFENCE_BROKER_DIR, else "
        "epochfence/broker in $XDG_DATA_HOME (~/.local/share).",
        show_default=False,
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


def register(app: typer.Typer) -> None:
    app.add_typer(broker, name="broker")


@broker.command(epilog="Example: epochfence broker start --secure")
def start(
    directory: Directory = None,
    as_json: Json = False,
    secure: Annotated[
        bool | None,
        typer.Option(
            "--secure/--no-secure",
            help="Enable TLS, with one user per role and least-privilege ACLs. Default: as at the last start.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Start a single-node Apache Kafka on 127.0.0.1, and wait until it is ready.

    The broker runs in the background and needs Java 17 or newer. The first start also needs Maven, to download Kafka.

    --secure writes a settings file for each role and for `superuser`. Pass one to other subcommands with --config.
    """
    local_broker = LocalBroker(directory)
    roles = tuple(ROLES)
    running = local_broker.start(progress=lambda line: typer.echo(f"{line} ...", err=True), secure=secure, users=roles)
    # Only a secure broker has a directory of client configs, and needs ACLs.
    if running.clients is not None:
        apply_grants(local_broker.admin(), build_grants(parse_principals(roles, ()), load_settings().topic_prefix))
    _print_status(running, as_json)


@broker.command(epilog="Example: epochfence broker stop")
def stop(directory: Directory = None, as_json: Json = False) -> None:
    """Stop the local broker. Its data is kept."""
    local_broker = LocalBroker(directory)
    stopped = local_broker.stop()
    if as_json:
        typer.echo(json.dumps({"running": False, "stopped": stopped}))
    elif stopped:
        typer.echo("stopped")
    else:
        typer.echo("it did not run")
        notify(f"no broker runs in {local_broker.directory}. For one started elsewhere, pass its --directory")


@broker.command(epilog="Example: epochfence broker status --json")
def status(directory: Directory = None, as_json: Json = False) -> None:
    """Print the local broker's status and address. Exits with 3 if it is not running."""
    local_broker = LocalBroker(directory)
    running = local_broker.status()
    if running is not None:
        _print_status(running, as_json)
        return
    if as_json:
        typer.echo(json.dumps({"running": False, "directory": str(local_broker.directory)}))
    raise ClusterError(f"no broker runs in {local_broker.directory}: `epochfence broker start` starts it")


def _print_status(running: RunningBroker, as_json: bool) -> None:
    details = {"bootstrap_servers": running.bootstrap_servers, "pid": running.pid, "directory": str(running.directory)}
    if running.clients is not None:
        details["clients"] = str(running.clients)
    if as_json:
        typer.echo(json.dumps({"running": True, **details}))
    else:
        typer.echo(f"running at {running.bootstrap_servers} (pid {running.pid}, data in {running.directory})")
        if running.clients is not None:
            typer.echo(f"authentication is on: pass --config {running.clients}/ROLE.toml to the other subcommands")
        elif running.directory != default_directory().expanduser().resolve():
            typer.echo(f"other subcommands find it with EPOCHFENCE_BROKER_DIR={quote(str(running.directory))}")
