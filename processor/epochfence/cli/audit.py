"""`epochfence audit`: the group of read-only subcommands, which are defined in `audit_commands`."""

from typing import Any

import typer

from epochfence.cli._commands import LazyGroup, build_command
from epochfence.system.gc_tuning import reduce_gc_frequency

_MODULE_BY_COMMAND = {
    "find": "find",
    "conversation": "find",
    "verify": "verify",
    "timeline": "timeline",
    "report": "report",
    "rejected": "rejected",
    "what-if": "what_if",
    "export": "export",
}


class _AuditGroup(LazyGroup):
    def list_commands(self, ctx: Any) -> list[str]:
        return list(_MODULE_BY_COMMAND)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        module = _MODULE_BY_COMMAND.get(cmd_name)
        return module and build_command(f"audit_commands.{module}", cmd_name)

    def invoke(self, ctx: Any) -> Any:
        reduce_gc_frequency()
        return super().invoke(ctx)


def register(app: typer.Typer) -> None:
    summary = "Verify the log, and find out what happened. Read-only."
    app.add_typer(typer.Typer(cls=_AuditGroup, no_args_is_help=True, help=summary), name="audit")
