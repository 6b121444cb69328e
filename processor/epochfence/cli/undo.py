"""`epochfence undo`: rolls back a call or the calls of a conversation.

This command only records the request in the log and reports progress, as one `UndoStatusLine` per call. A running agent
or MCP proxy executes the undos.
"""

import asyncio
import json
import os
import sys
from typing import Annotated, NamedTuple

import typer
from rich.text import Text

from epochfence.calls.call_log import CallLog, parse_json_object
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.calls.rollback.reports import NotUndoneReason, format_complete_since
from epochfence.calls.rollback.rollbacks import UnknownConversationError
from epochfence.calls.rollback.undo_forecast import (
    CANNOT_UNDO,
    ESCALATED,
    NO_PROCESS,
    TO_UNDO,
    UNDONE,
    UNFINISHED,
    UndoStatusLine,
)
from epochfence.cli._line_printer import Cell, LinePrinter
from epochfence.cli._log_options import format_current_options
from epochfence.cli._options import BootstrapServers, Prefix, TenantOption
from epochfence.cli._print_columns import CallRow, render_columns
from epochfence.cli._streams import notify, print_json
from epochfence.clients.connections.interface import require_keyring_if_encrypted
from epochfence.clients.connections.opening import connect
from epochfence.clients.encryption.detection import get_encryption
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.file.paths import resolve_log_path
from epochfence.logger import configure_logs
from epochfence.operations.call_names import find_call_id
from epochfence.operations.resolving import get_user_name
from epochfence.settings import Settings, load_settings
from epochfence.stories.commands import format_command, suggest_search
from epochfence.text.formatting import ellipsize, pluralize, printable, shell_quote
from epochfence.text.key_masking import is_alias
from epochfence.wire.call_names import is_undo

_RESPONSE_TIMEOUT_MS = 30_000
_MAX_ARGUMENT_CHARS = 200


def register(app: typer.Typer) -> None:
    app.command("undo", epilog="Example: epochfence undo --conversation trip-7 --apply")(undo)


class UndoSelection(NamedTuple):
    call_id: str | None
    conversation: str | None
    after: str | None
    agent: str | None
    tenant: str | None


def undo(
    call_id: Annotated[
        str | None, typer.Argument(metavar="CALL_ID", help="Undo this call and its nested calls.")
    ] = None,
    conversation: Annotated[str | None, typer.Option(metavar="ID", help="Undo this conversation's calls.")] = None,
    after: Annotated[str | None, typer.Option(metavar="CALL_ID", help="Only the calls after this one.")] = None,
    agent: Annotated[
        str | None, typer.Option(metavar="NAME", help="The agent, if several have the conversation.")
    ] = None,
    apply: Annotated[bool, typer.Option("--apply", help="Undo the calls. The default is a dry run.")] = False,
    wait: Annotated[float, typer.Option(metavar="SECONDS", min=0, help="Wait this long for each call's undo.")] = 60,
    as_json: Annotated[bool, typer.Option("--json", help="Print each call as one line of JSON.")] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    tenant: TenantOption = None,
) -> None:
    """Roll back calls in any state, including successful ones, newest first.

    A running agent or proxy that has the tool executes each undo. The request is durable, so the rollback continues
    after this command exits. With --tenant, it refuses a call or a conversation that is not that tenant's.

    Exit codes:

    - 0: all chosen calls are undone, or can be undone.
    - 1: a call cannot be undone, or is not undone yet.
    - 2: the conversation is not in the log.
    """
    if conversation is None and (after is not None or agent is not None):
        raise UsageError(
            "--after and --agent need --conversation ID. `epochfence audit find CALL_ID` prints a call's conversation"
        )
    if (call_id is None) == (conversation is None):
        raise UsageError("give either a CALL_ID or --conversation ID")
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    configure_logs()
    _require_log(settings, call_id)
    selection = UndoSelection(call_id, conversation, after, agent, tenant)
    options = format_current_options(bootstrap_servers, prefix)
    if not asyncio.run(_run_rollback(settings, selection, options, apply=apply, wait_s=wait, as_json=as_json)):
        raise typer.Exit(1)


def _require_log(settings: Settings, call_id: str | None) -> None:
    """Reject a missing file log, which connecting would create."""
    if settings.log is None or (path := resolve_log_path(settings.log)).exists():
        return
    # Scripts rely on the exit codes: 1 for an unknown call, and 2 for an unknown conversation or unusable directory.
    is_unknown_call = call_id and not is_undo(call_id) and os.access(path.parent, os.W_OK)
    error_type = EpochfenceError if is_unknown_call else UsageError
    raise error_type(f"the log {path} does not exist: check --log, EPOCHFENCE_LOG or `log` in the settings file")


async def _run_rollback(
    settings: Settings, selection: UndoSelection, options: str, *, apply: bool, wait_s: float, as_json: bool
) -> bool:
    """Return whether all calls were undone or, without `apply`, can be. `options` go into suggested commands."""
    printer = LinePrinter()
    already_requested = False
    async with connect(settings) as connection:
        require_keyring_if_encrypted(connection)
        if selection.call_id is not None and is_alias(selection.call_id):
            selection = selection._replace(
                call_id=await find_call_id(connection, selection.call_id) or selection.call_id
            )
        rollback = OperatorRollback(CallLog(connection, f"operator {get_user_name()}", _RESPONSE_TIMEOUT_MS))
        await _select_calls(rollback, selection)
        if selection.tenant is not None and await rollback.fetch_tenant() != selection.tenant:
            raise UsageError(
                f"the log does not show this as the tenant {selection.tenant!r}'s, so nothing was undone. "
                "For what began before the agent had tenants, omit --tenant"
            )
        if (encryption := get_encryption(connection)) is not None:
            await encryption.keys.require_not_erased(await rollback.fetch_tenant())
        statuses = await rollback.preview()
        if selection.call_id and [status.reason for status in statuses] == [NotUndoneReason.EXPIRED.value]:
            notify(
                f"no call has the id {selection.call_id!r}, or it has expired. For a conversation, use "
                f"--conversation {shell_quote(selection.call_id)}. {suggest_search(selection.call_id, options)}"
            )
            if sys.stdout.isatty() and not as_json and not apply:
                return False
        if (complete_since := await rollback.fetch_history_cutoff()) is not None:
            notify(format_complete_since(complete_since))
        if not apply:
            _print_preview(printer, statuses, as_json)
            already_requested = await rollback.is_already_requested()
        elif statuses:
            planned, statuses = statuses, []
            async for status in rollback.apply(planned, wait_s):
                _print_status(printer, status, as_json)
                statuses.append(status)
    _print_totals(statuses, options, apply=apply, already_requested=already_requested)
    states = [status.state for status in statuses]
    return all(state == UNDONE for state in states) if apply else CANNOT_UNDO not in states


async def _select_calls(rollback: OperatorRollback, selection: UndoSelection) -> None:
    call_id, conversation, after, agent, _ = selection
    if conversation is None:
        await rollback.select_call(call_id or "")
        return
    try:
        await rollback.select_conversation(conversation, after, agent)
    except UnknownConversationError:
        if agent is None:
            raise
        raise UnknownConversationError(
            f"no calls found in the conversation {conversation!r:.300} for --agent {agent!r:.100}. Nothing was undone. "
            "Leave out --agent and --apply to see what the conversation has"
        ) from None


def _print_totals(statuses: list[UndoStatusLine], options: str, *, apply: bool, already_requested: bool) -> None:
    states = [status.state for status in statuses]
    if not statuses:
        notify("none of the selected calls has an effect to undo")
    elif apply:
        notify(f"{states.count(UNDONE):,} of {pluralize(len(states), 'call')} undone")
        if stuck := next((status for status in statuses if status.state in UNFINISHED), None):
            notify(f"the request stays on record. {_suggest_next_step(stuck, options)}")
    elif already_requested:
        notify("a rollback of these calls is already pending. Add --apply to wait for it")
    elif TO_UNDO in states:
        notify(f"no call was changed. Add --apply to undo {states.count(TO_UNDO):,} of these calls")


def _suggest_next_step(stuck: UndoStatusLine, options: str) -> str:
    if stuck.reason == NO_PROCESS:
        return "Start the agent or proxy if it is not running"
    hint = f"`{format_command('audit timeline', stuck.call_id, options)}` shows the state of the next undo"
    if stuck.state != ESCALATED:
        return hint
    resolve_command = format_command("resolve", stuck.call_id, options)
    return f"{hint}. `{resolve_command}` retries it, or closes it with --no-effect or --keep"


def _print_preview(printer: LinePrinter, statuses: list[UndoStatusLine], as_json: bool) -> None:
    if as_json or not sys.stdout.isatty():
        for status in statuses:
            _print_status(printer, status, as_json)
        return
    rows = (
        CallRow(
            [Cell(printable(text)) for text in (status.call_id, status.tool, status.state)],
            [Text(printable(_format_arguments(status)), "dim"), Text(printable(status.reason))],
        )
        for status in statuses
    )
    printer.print_lines(render_columns(("CALL", "TOOL", "OUTCOME"), (), rows))


def _print_status(printer: LinePrinter, status: UndoStatusLine, as_json: bool) -> None:
    if as_json:
        print_json(status._asdict() | {"arguments": _parse_arguments(status)}, ensure_ascii=True)
        return
    call = " ".join(filter(None, (status.call_id, status.tool, _format_arguments(status))))
    reason = f" ({status.reason})" if status.reason else ""
    printer.print_text(printable(f"{status.state}: {call}{reason}"))


def _parse_arguments(status: UndoStatusLine) -> dict[str, object]:
    # Keys that start with "@" are internal metadata.
    return {name: value for name, value in parse_json_object(status.arguments).items() if not name.startswith("@")}


def _format_arguments(status: UndoStatusLine) -> str:
    arguments = _parse_arguments(status)
    return ellipsize(json.dumps(arguments, ensure_ascii=False), _MAX_ARGUMENT_CHARS) if arguments else ""
