"""`epochfence resolve`: closes an escalated call, whose effect may still exist. `_resolve_many` handles filters."""

import asyncio
import json
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.render.messages import explain_decision
from epochfence.audit.time_ranges import TimeRange
from epochfence.cli._line_printer import LinePrinter
from epochfence.cli._log_options import (
    Since,
    Until,
    fetch_tools_without_undo,
    format_current_options,
    parse_time_range,
    require_existing_log,
)
from epochfence.cli._options import BootstrapServers, Prefix, TenantOption, ToolOption
from epochfence.cli._resolve_many import ResolveRequest, build_resolver, resolve_many
from epochfence.cli._streams import notify, print_json_line
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.opening import connect
from epochfence.clients.operator import Operator
from epochfence.clients.round_trip import NoSuchCallError
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import configure_logs
from epochfence.operations.call_names import find_call_id
from epochfence.operations.call_selection import CallFilter
from epochfence.operations.resolving import ResolveAction, Resolver, describe_conflict, get_user_name
from epochfence.protocol.decisions import Decision
from epochfence.settings import Settings, load_settings
from epochfence.stories import State, state_after
from epochfence.stories.commands import format_command, suggest_search
from epochfence.text.formatting import printable
from epochfence.text.input import read_file
from epochfence.text.key_masking import is_alias
from epochfence.wire.jsonl import encode_decision_line


def register(app: typer.Typer) -> None:
    app.command("resolve", epilog="Example: epochfence resolve --tool charge --since 2h")(resolve)


def resolve(
    call_id: Annotated[
        str | None,
        typer.Argument(metavar="CALL_ID", help="Resolve the call with this id or UUID at once, without --apply."),
    ] = None,
    tool: ToolOption = None,
    since: Since = None,
    until: Until = None,
    apply: Annotated[
        bool, typer.Option("--apply", help="Resolve the selected calls. The default is a dry run.")
    ] = False,
    no_effect: Annotated[
        bool, typer.Option("--no-effect", help="Record that there is no effect, or that you have undone it yourself.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each decision, or each chosen call, as one line of JSON.")
    ] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    keep: Annotated[bool, typer.Option("--keep", help="Record that the effect stays. Nothing is undone.")] = False,
    note: Annotated[
        str | None, typer.Option(metavar="TEXT", help="With --keep or --no-effect: the reason, for later readers.")
    ] = None,
    cause: Annotated[
        str | None, typer.Option(metavar="KEY", help="Only calls with this cause. A dry run and the console list them.")
    ] = None,
    reviewed: Annotated[
        str | None, typer.Option(metavar="TOKEN", help="Only the calls of the dry run that printed this token.")
    ] = None,
    ids_file: Annotated[
        Path | None,
        typer.Option("--ids", metavar="FILE", help="Only the calls in this file: a call id or UUID per line."),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="With CALL_ID: let the undo overwrite an edit made outside the fence.")
    ] = False,
    tenant: TenantOption = None,
) -> None:
    """Resolve escalated calls (`needs a person`): retry the undo, or record that the effect is gone or stays.

    With CALL_ID, it dispatches the undo and returns without waiting for it. Otherwise it lists the escalated calls that
    match, and prints the command that resolves them. That command waits for the undos, and stops waiting if none
    finishes for 10 seconds (up to a minute for many calls).

    --since and --until look at the time when the last epoch of a call began, or when its late result arrived.

    A retry needs a running agent or compensator for the tool. --no-effect and --keep do not, and record your user
    name with the note.

    Exit codes:

    - 0: the calls are compensated again, or --no-effect or --keep is recorded.
    - 1: a call is unknown, has nothing to undo, or could not be resolved. Without CALL_ID: a call is not closed, or
      a line of --ids names no call.
    - 2: the log has no call of the tool.
    - 3: with CALL_ID, no decision came in time. It may still come: repeat the command.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    time_window = parse_time_range(since, until)
    call_filter = CallFilter(tool, time_window, cause, None if ids_file is None else read_ids(ids_file), tenant)
    has_filter = call_filter != CallFilter(None, TimeRange(), None)
    if call_id is None and not has_filter:
        raise UsageError("give a CALL_ID, or select calls with --tool, --tenant, --cause, --ids, --since or --until")
    if call_id is not None and (has_filter or reviewed is not None):
        raise UsageError(
            "CALL_ID cannot be combined with --tool, --tenant, --cause, --ids, --since, --until or --reviewed"
        )
    if no_effect and keep:
        raise UsageError("--no-effect says that the effect is gone, and --keep that it stays: give one of them")
    if force and (no_effect or keep):
        raise UsageError(
            "--force runs the undo, and --no-effect and --keep close the call without it: give one of them"
        )
    if force and call_id is None:
        raise UsageError("--force overwrites somebody's edit, so it takes one call at a time: give a CALL_ID")
    if note is not None and not no_effect and not keep:
        raise UsageError("--note needs --keep or --no-effect")
    resolution = ResolveAction.UNDO_AGAIN
    if no_effect or keep:
        resolution = ResolveAction.NO_EFFECT if no_effect else ResolveAction.KEEP
    configure_logs()
    require_existing_log(settings)
    request = ResolveRequest(resolution, note or "", as_json, bootstrap_servers, prefix, ids_file, force)
    if call_id is None:
        asyncio.run(resolve_many(settings, request, call_filter, reviewed, apply=apply))
    else:
        asyncio.run(_resolve_one(settings, request, call_id))


def read_ids(path: Path) -> tuple[str, ...]:
    """Read one id per line, sorted. Lines are never split into columns, since one might say "not refunded"."""
    advice = "--ids takes a file with one call id or UUID per line. For one call, write `epochfence resolve CALL_ID`"
    ids = {_unquote(line.strip()) for line in read_file(path, advice).split("\n")} - {""}
    if not ids:
        raise UsageError(f"--ids {path} is empty: write one call id or UUID per line")
    return tuple(sorted(ids))


def _unquote(line: str) -> str:
    """Decode a quoted JSON, CSV or SQL string. Return any other line unchanged."""
    if line.startswith('"'):
        with suppress(ValueError):
            text: str = json.loads(line)
            text.encode()  # raises a ValueError subclass on a lone surrogate
            return text
    for quote in "\"'":
        if re.fullmatch(f"{quote}(?:[^{quote}]|{quote}{quote})*{quote}", line):
            return line[1:-1].replace(2 * quote, quote)
    return line


async def _resolve_one(settings: Settings, request: ResolveRequest, id_or_uuid: str) -> None:
    is_retry = request.resolution is ResolveAction.UNDO_AGAIN
    async with connect(settings) as connection:
        operator = Operator(connection, f"operator {get_user_name()}")
        call_id, decision = await _submit_resolution(connection, request, id_or_uuid)
        tools_without_undo = set[str]()
        if is_retry:
            call = decision.tool or "", decision.call_id, decision.decided_at_ms
            tools_without_undo = fetch_tools_without_undo([call], request.bootstrap_servers, request.prefix)
        if tools_without_undo:
            # The retry took the call off the list of escalated calls, but will probably undo nothing. Put it back.
            decision = (await operator.leave_to_a_person(decision)).decision
    if not request.as_json:
        state = state_after(decision) or request.resolution.value
        message = "the call still needs a person" if state is State.NEEDS_A_PERSON else f"the call is {state}"
        if (
            request.resolution is ResolveAction.NO_EFFECT and sys.stdout.isatty()
        ):  # a pipe has had the decision's sentence
            message = f"recorded on your word, without an undo or a check: {message}"
        LinePrinter().print_text(message)
    if is_retry:
        log_options = format_current_options(request.bootstrap_servers, request.prefix)
        _warn_of_pending_undo(call_id, tools_without_undo, log_options)


async def _submit_resolution(connection: Connection, request: ResolveRequest, id_or_uuid: str) -> tuple[str, Decision]:
    """Resolve the call, printing the processor's decisions. Raise if it ends up otherwise than requested."""
    printed_seqs: list[int] = []

    def on_decision(committed: CommittedDecision) -> None:
        decision = committed.decision
        printed_seqs.append(decision.seq)
        if request.as_json:
            print_json_line(encode_decision_line(decision))
        elif not sys.stdout.isatty():  # a terminal shows only the resulting state
            line = f"partition {committed.partition} seq {decision.seq}: {explain_decision(decision)}"
            LinePrinter().print_text(printable(line))

    resolver = build_resolver(connection, request.resolution, request.note, on_decision, force=request.force)
    try:
        call_id, decision = await _resolve_by_id_or_uuid(resolver, connection, id_or_uuid)
    except NoSuchCallError as error:
        log_options = format_current_options(request.bootstrap_servers, request.prefix)
        raise NoSuchCallError(f"{error}. {suggest_search(id_or_uuid, log_options)}") from None
    if not request.resolution.is_fulfilled_by(decision):
        raise EpochfenceError(describe_conflict(decision))
    # If the call was resolved before our last request was decided, someone else was first.
    if decision.seq < max(printed_seqs):
        notify(describe_conflict(decision))
    return call_id, decision


async def _resolve_by_id_or_uuid(resolver: Resolver, connection: Connection, id_or_uuid: str) -> tuple[str, Decision]:
    """Return the call's id and final decision. Try the argument as an id first, since an id can look like a UUID."""
    try:
        return id_or_uuid, await resolver.resolve(id_or_uuid)
    except NoSuchCallError:
        call_id = await find_call_id(connection, id_or_uuid)
        if call_id is None:
            raise
        notify(f"this is the {'alias' if is_alias(id_or_uuid) else 'UUID'} of call {call_id}")
        return call_id, await resolver.resolve(call_id)


def _warn_of_pending_undo(call_id: str, tools_without_undo: set[str], options: str) -> None:
    notify(
        "the undo is requested. It runs only if an agent or a compensator with this tool is running. "
        f"`{format_command('audit timeline', call_id, options)}` shows its progress"
    )
    # Only a warning, because an undo may have been added to the tool since.
    for name in tools_without_undo:
        notify(
            f"{printable(name)} had no undo at its last attempt. If it still has none, the effect stays. "
            "Then close it with --no-effect or --keep"
        )
