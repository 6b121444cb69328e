"""`epochfence audit`: the group of read-only subcommands, each defined in an `_audit_*` module."""

import typer

from epochfence.cli import (
    _audit_export,
    _audit_find,
    _audit_rejected,
    _audit_report,
    _audit_timeline,
    _audit_verify,
    _audit_what_if,
)


def register(app: typer.Typer) -> None:
    """Add the subcommand to the command line."""
    audit = typer.Typer(no_args_is_help=True, help="Verify the log, and find out what happened. Read-only.")
    _audit_find.register(audit)
    _audit_verify.register(audit)
    _audit_timeline.register(audit)
    _audit_report.register(audit)
    _audit_rejected.register(audit)
    _audit_what_if.register(audit)
    _audit_export.register(audit)
    app.add_typer(audit, name="audit")
