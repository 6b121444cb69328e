"""`epochfence audit`: the group of read-only subcommands, which are defined in `audit_commands`."""

import typer

from epochfence.cli.audit_commands import export, find, rejected, report, timeline, verify, what_if


def register(app: typer.Typer) -> None:
    audit = typer.Typer(no_args_is_help=True, help="Verify the log, and find out what happened. Read-only.")
    for module in (find, verify, timeline, report, rejected, what_if, export):
        module.register(audit)
    app.add_typer(audit, name="audit")
