"""`epochfence audit`: the group of read-only subcommands, each defined in an `_audit_*` module."""

import typer

from epochfence.cli.audit_commands import export, find, rejected, report, timeline, verify, what_if


def register(app: typer.Typer) -> None:
    """Add the subcommand to the command line."""
    audit = typer.Typer(no_args_is_help=True, help="Verify the log, and find out what happened. Read-only.")
    find.register(audit)
    verify.register(audit)
    timeline.register(audit)
    report.register(audit)
    rejected.register(audit)
    what_if.register(audit)
    export.register(audit)
    app.add_typer(audit, name="audit")
