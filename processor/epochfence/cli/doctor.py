"""`epochfence doctor`: diagnoses the cluster, its topics, transactions and calls."""

import json
from typing import Annotated

import typer

from epochfence.cli._line_printer import LinePrinter
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.log.discovery import find_log
from epochfence.operations.diagnostics.doctor import run_checks
from epochfence.operations.diagnostics.findings import DiagnosisKind
from epochfence.settings import load_settings
from epochfence.text.formatting import printable, printable_json


def register(app: typer.Typer) -> None:
    app.command("doctor", epilog="Example: epochfence doctor --json")(doctor)


def doctor(
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print findings and numbers as one JSON object.")] = False,
    whole_file: Annotated[
        bool,
        typer.Option(
            "--whole-file", "--whole-table", help="Also check a file over 100 MiB, or a table that takes over 10 s."
        ),
    ] = False,
) -> None:
    """Diagnose the cluster, topics, processor and calls, and suggest remedies.

    Read-only. Prints the most severe finding first, and exits with 1 if there is a problem. A NOTE is informational,
    such as a skipped check or a quota.

    Before the topics exist, it checks that the cluster meets the processor's requirements.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    report = run_checks(settings, find_log(settings), whole_file=whole_file)
    if as_json:
        typer.echo(printable_json(json.dumps(report.to_json())))
    else:
        printer = LinePrinter()
        printer.print_lines(printable(str(finding)) for finding in report.findings)
        if report.is_healthy:
            has_skipped = any(finding.kind is DiagnosisKind.NOT_EXAMINED for finding in report.findings)
            caveat = ", but not everything was checked" if has_skipped else ""
            printer.print_text(f"found no problem at {report.bootstrap}{caveat}")
    raise typer.Exit(code=0 if report.is_healthy else 1)
