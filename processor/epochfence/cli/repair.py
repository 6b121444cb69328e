"""`epochfence repair`: diagnoses and repairs partitions that prevent the processor from starting."""

import json
from typing import Annotated

import typer

from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.errors import LogError
from epochfence.log.discovery import find_log
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.operations.repair import ClusterRepairer, RepairPlan
from epochfence.operations.repair_file import FileRepairer
from epochfence.settings import load_settings
from epochfence.text.formatting import printable


def register(app: typer.Typer) -> None:
    app.command("repair", epilog="Example: epochfence repair --partition 2 --apply")(repair)


def repair(
    apply: Annotated[bool, typer.Option("--apply", help="Make the repair. The default is a dry run.")] = False,
    partition: Annotated[int | None, typer.Option(min=0, metavar="N", help="Repair only this partition.")] = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print each partition as one line of JSON.")] = False,
    skip_large_batch: Annotated[
        bool,
        typer.Option(
            "--skip-large-batch",
            help="On Kafka, give up a topic's undecided events up to a batch that unpacks to over 64 MiB.",
        ),
    ] = False,
) -> None:
    """Diagnose a partition on which the processor cannot start, and repair it with --apply.

    Stop every processor before you use --apply.

    Exit codes:

    - 0: there is nothing to repair, or --apply has repaired it.
    - 1: there is something to repair.
    - 2: a processor is running.
    - 4: a partition cannot be repaired. Nothing was written.
    - 5: another repair or a processor has interrupted --apply. Partitions that it had finished stay repaired.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    address = find_log(settings)
    repairer: ClusterRepairer | FileRepairer
    if is_file_address(address):
        repairer = FileRepairer(settings, resolve_log_path(address))
    else:
        repairer = ClusterRepairer(settings, address, skip_large_batch=skip_large_batch)
    if apply:
        _print_plans(repairer.repair(partition, lambda line: typer.echo(line, err=True)), as_json, applied=True)
        return
    plans = repairer.build_plans(partition)
    _print_plans(plans, as_json, applied=False)
    if any(plan.unrepairable_reason is not None for plan in plans):
        raise typer.Exit(code=LogError.exit_code)
    raise typer.Exit(code=1 if any(plan.is_needed for plan in plans) else 0)


def _print_plans(plans: list[RepairPlan], as_json: bool, *, applied: bool) -> None:
    for plan in plans:
        is_done = applied and plan.is_needed
        if as_json:
            typer.echo(json.dumps({**plan.to_json(), "done": is_done}))
            continue
        for line in plan.describe():
            typer.echo(printable(f"partition {plan.partition}: {'done: ' if is_done else ''}{line}"))
