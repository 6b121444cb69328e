"""Bulk mode of `epochfence resolve`, which selects escalated calls by filter.

An *escalated* call "needs a person", for example because its undo keeps failing. The command is run twice:

1. A dry run lists the matching calls and prints a command with `--reviewed TOKEN --apply`.
2. That command resolves only the calls that the operator saw. It skips any that were escalated or changed since.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import typer

from epochfence.audit.console.groups import group_escalated
from epochfence.audit.render.messages import format_manual_undo_advice, format_outstanding_effects
from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback.undone_by_hand import close_inner_calls
from epochfence.cli._line_printer import LinePrinter, no_wrap
from epochfence.cli._log_options import format_current_options, open_live_log, require_tool
from epochfence.cli._print_table import build_call_row, build_header, encode_call_json, render_calls
from epochfence.cli._progress import rate_limited
from epochfence.cli._streams import notify, print_json_line
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.opening import connect
from epochfence.clients.operator import Operator
from epochfence.clients.reading.epoch_table import LocatedCall
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.operations.call_names import LATER_RUNS, find_unknown_names, list_backend_uuids
from epochfence.operations.call_selection import (
    CallFilter,
    CallSelection,
    EscalatedCall,
    fetch_newest_seqs,
    select_calls,
)
from epochfence.operations.resolving import (
    BulkResolveResult,
    OnDecision,
    ResolveAction,
    Resolver,
    describe_ambiguous_tool,
    get_user_name,
    require_one_tool,
)
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Outcome
from epochfence.settings import Settings
from epochfence.stories import State, state_after
from epochfence.stories.causes import describe_escalation
from epochfence.stories.commands import format_tenant_option, format_tool_option
from epochfence.stories.resolutions import describe_resolution
from epochfence.stories.story import Story
from epochfence.text.formatting import pluralize, printable, shell_quote
from epochfence.wire.jsonl import encode_decision_line

_ANSWER_TIMEOUT_MS = 30_000
_MAX_SHOWN_ROWS = 50
_MAX_SHOWN_IDS = 20
_PROGRESS_INTERVAL_S = 2.0
_APPLY_DESCRIPTIONS = {
    ResolveAction.UNDO_AGAIN: "retries their undos",
    ResolveAction.NO_EFFECT: "records that none of them has an effect any more",
    ResolveAction.KEEP: "records that their effects stay",
}
_RERUN_ADVICE = (
    "a call may have run again after the recovery point, under another UUID. Before you use --no-effect, search the "
    f"backend for each of the `uuids` of --json, which cover a key's next {LATER_RUNS} runs. Without a key, search by "
    "arguments"
)
_RESOLUTION_FLAGS = {ResolveAction.UNDO_AGAIN: "", ResolveAction.NO_EFFECT: "--no-effect", ResolveAction.KEEP: "--keep"}


class ResolveRequest(NamedTuple):
    resolution: ResolveAction
    note: str
    as_json: bool
    bootstrap_servers: str | None
    prefix: str | None
    ids_file: Path | None
    force: bool = False


def build_resolver(
    connection: Connection, action: ResolveAction, note: str, on_decision: OnDecision, *, force: bool = False
) -> Resolver:
    call_log = CallLog(connection, f"operator {get_user_name()}", _ANSWER_TIMEOUT_MS)
    operator = Operator(connection, call_log.source)
    return Resolver(operator, partial(close_inner_calls, call_log), action, note, on_decision, force=force)


async def resolve_many(
    settings: Settings, request: ResolveRequest, call_filter: CallFilter, review_token: str | None, *, apply: bool
) -> None:
    """Resolve the escalated calls that match the filter and review token. Without `apply`, only list them."""
    async with connect(settings) as connection:
        operator = Operator(connection, f"operator {get_user_name()}")
        selection = await _fetch_selection(operator, request, call_filter, review_token)
        needs_undo = request.resolution is ResolveAction.UNDO_AGAIN
        tools_without_undo = _find_tools_without_undo(selection.calls) if needs_undo else set[str]()
        # Lines of --ids that name no call at all are errors. Those that name an unselected call are only mentioned.
        unknown_ids = await find_unknown_names(connection, selection.unmatched_ids)
        selection = selection._replace(unmatched_ids=sorted(set(selection.unmatched_ids) - set(unknown_ids)))
        dry_run_command = _format_dry_run_command(request, call_filter, review_token or selection.token)
        if not apply:
            _print_dry_run(selection, request, call_filter, tools_without_undo, f"{dry_run_command} --apply")
            _warn_of_unknown_ids(unknown_ids)
        else:
            records = [call.record for call in selection.calls]
            if call_filter.tool is not None:
                require_one_tool(call_filter.tool, records)
            for line in _explain_omissions(selection):
                notify(line)
            resolved = await _apply_resolution(connection, request, records, tools_without_undo, dry_run_command)
            _warn_of_unknown_ids(unknown_ids)
            _report_totals(resolved, request.resolution.final_state, tools_without_undo)
    if not (selection.calls or request.as_json or call_filter.ids or review_token):
        sys.stdout.flush()
        notify("only escalated calls are selected. `epochfence resolve --since 30d` lists them by tool and --cause")
    if unknown_ids:
        raise typer.Exit(1)


async def _fetch_selection(
    operator: Operator, request: ResolveRequest, call_filter: CallFilter, review_token: str | None
) -> CallSelection:
    """Select among the unresolved calls: those that are escalated, or whose undo is still under way."""
    tool, window = call_filter.tool, call_filter.time_range
    open_log = partial(open_live_log, request.bootstrap_servers, request.prefix)
    reviewed = fetch_newest_seqs(open_log()) if review_token is None else review_token
    unresolved = await operator.standing(tool=tool, since_ms=window.since_ms, until_ms=window.until_ms)
    if tool is not None and not unresolved:
        # Search the whole log for the tool, and raise if its name is misspelled.
        require_tool(tool, known_tools=(), bootstrap_servers=request.bootstrap_servers, prefix=request.prefix)
    return select_calls(open_log(), unresolved, call_filter, reviewed)


async def _apply_resolution(
    connection: Connection,
    request: ResolveRequest,
    records: Sequence[CallRecord],
    tools_without_undo: set[str],
    dry_run_command: str,
) -> BulkResolveResult:
    """Resolve the calls and print each outcome. Requests run concurrently, so Ctrl-C leaves some outcomes unknown."""
    printer = LinePrinter()
    target_state = request.resolution.final_state
    total = pluralize(len(records), "call")
    state_counts = Counter[State | None]()

    def print_outcome(committed: CommittedDecision) -> None:
        decision = committed.decision
        state_counts[state_after(decision)] += 1
        if request.as_json:
            print_json_line(encode_decision_line(decision))
        else:
            printer.print_text(printable(f"{decision.call_id}: {_describe_outcome(decision)}"))

    def print_progress(handled: int) -> None:  # not a spinner, which would collide with the outcomes
        notify(f"{handled:,} of {total} handled")

    resolver = build_resolver(connection, request.resolution, request.note, print_outcome)
    on_progress = rate_limited(print_progress, _PROGRESS_INTERVAL_S)
    try:
        return await resolver.resolve_all(records, tools_without_undo, on_progress)
    except asyncio.CancelledError:
        notify(
            f"interrupted: at least {state_counts[target_state]:,} of {total} {target_state}. "
            "Requests that were already sent still take effect, also for calls that are not shown. "
            "This dry run lists the calls that are left:"
        )
        notify(dry_run_command)
        raise


def _describe_outcome(decision: Decision) -> str:
    state = state_after(decision)
    if state in (State.UNDONE, State.KEPT):
        return describe_resolution(decision)
    outcome = "still being undone" if state is State.BEING_UNDONE else str(state or "not resolved")
    error = Story.of(decision.call_id, [decision]).undo_error
    return f"{outcome}. The undo failed: {error}" if error else outcome


def _warn_of_unknown_ids(ids: Sequence[str]) -> None:
    if ids:
        # Flush first, or in a pipe the warning would appear above the long list and be missed.
        sys.stdout.flush()
        notify(
            f"lines of --ids that name no call: {_format_ids(ids)}. Write one call id or UUID per line, without a "
            "header or other columns. Closed calls expire after retention_ms"
        )


def _format_ids(ids: Sequence[str]) -> str:
    shown_ids = ", ".join(f"{name!r:.300}" for name in ids[:_MAX_SHOWN_IDS])
    suffix = f" and {len(ids) - _MAX_SHOWN_IDS:,} more" if len(ids) > _MAX_SHOWN_IDS else ""
    return f"{len(ids):,} ({shown_ids}{suffix})"


def _find_tools_without_undo(calls: Sequence[EscalatedCall]) -> set[str]:
    """Judge each tool by its newest call, since an undo may have been added after the older ones."""
    oldest_first = sorted(calls, key=lambda call: call.record.opened_at_ms)
    newest_by_tool = {call.record.tool: call.summary for call in oldest_first}
    return {tool for tool, summary in newest_by_tool.items() if not summary.has_undo}


def _explain_omissions(selection: CallSelection) -> Iterator[str]:
    if selection.undoing_count:
        yield (
            f"left out, because the undo is still under way: {selection.undoing_count:,}. "
            "`epochfence audit find --outcome being-undone` lists such calls"
        )
    if selection.unmatched_ids:
        yield f"left out, because not escalated or excluded by another option: {_format_ids(selection.unmatched_ids)}"
    if unreviewed := selection.unreviewed_count:
        yield f"left out, because escalated or changed after the review: {unreviewed:,}. Repeat the dry run"
    if selection.missing_count:
        yield (
            f"reviewed, but closed or changed since: {selection.missing_count:,}. "
            "`epochfence audit find` shows who has closed a call"
        )


def _report_totals(resolved: BulkResolveResult, target_state: State, tools_without_undo: set[str]) -> None:
    notify(f"{resolved.closed:,} of {pluralize(resolved.selected, 'call')} {target_state}")
    if resolved.unresolvable:
        notify(format_manual_undo_advice(resolved.unresolvable))
    if resolved.pending_without_undo:
        notify(_format_no_undo_advice(tools_without_undo))
    if waiting := resolved.pending - resolved.pending_without_undo:
        verb, pronoun = ("is", "its") if waiting == 1 else ("are", "their")
        notify(
            f"{waiting:,} {verb} not {target_state} yet: check that {pronoun} agent or compensator is running. "
            "`epochfence audit find --unresolved` shows whether the undos fail"
        )
    if resolved.errors:
        raise EpochfenceError(
            f"{pluralize(len(resolved.errors), 'call')} could not be resolved. The first: {resolved.errors[0]}"
        )
    if resolved.closed < resolved.selected:
        raise typer.Exit(1)


def _format_no_undo_advice(tools: set[str]) -> str:
    return printable(
        f"there is no undo for {', '.join(sorted(tools))}: close these calls with --no-effect if the effect is gone, "
        "or with --keep if it stays"
    )


# ---- the dry run ----------------------------------------------------------------------------------------------------


def _format_dry_run_command(request: ResolveRequest, call_filter: CallFilter, review_token: str) -> str:
    """Return the command that repeats this selection. Times are absolute, because `--since 2h` would drift."""
    values = {
        "--cause": call_filter.cause,
        "--ids": request.ids_file,
        "--since": call_filter.time_range.since_ms,
        "--until": call_filter.time_range.until_ms,
        "--reviewed": review_token,
        "--note": request.note or None,
    }
    parts = [
        "epochfence resolve",
        "" if call_filter.tool is None else format_tool_option(call_filter.tool),
        format_tenant_option(call_filter.tenant),
        *(f"{name} {shell_quote(str(value))}" for name, value in values.items() if value is not None),
        format_current_options(request.bootstrap_servers, request.prefix),
        _RESOLUTION_FLAGS[request.resolution],
    ]
    return " ".join(filter(None, parts))


def _print_dry_run(
    selection: CallSelection,
    request: ResolveRequest,
    call_filter: CallFilter,
    tools_without_undo: set[str],
    command: str,
) -> None:
    """With --json, only the calls go to standard output."""
    printer = LinePrinter()
    calls = selection.calls
    if request.as_json:
        for call in calls:
            located, uuids = LocatedCall(call.partition, call.record), list_backend_uuids(call.summary)
            print_json_line(encode_call_json(located, uuid=call.summary.uuid, uuids=uuids))
    elif calls:
        _print_calls(printer, calls, request.resolution, tools_without_undo)
    elif call_filter.tenant is not None and not call_filter.ids:
        printer.print_text(f"none of the chosen calls with exactly the tenant {call_filter.tenant!r} needs a person")
    else:
        printer.print_text("no call is selected" if call_filter.ids else "none of the chosen calls needs a person")
    print_message = notify if request.as_json else printer.print_text
    for line in _explain_omissions(selection):
        print_message(line)
    if any(call.summary.is_outcome_lost and call.summary.uuid for call in calls):
        print_message(_RERUN_ADVICE)
    if problem := describe_ambiguous_tool(call_filter.tool, (call.record for call in calls)):
        print_message(printable(problem))  # instead of a command that would be refused
        return
    can_resolve_any = any(call.record.may_stand and call.record.tool not in tools_without_undo for call in calls)
    if not can_resolve_any:
        return
    if request.resolution is ResolveAction.UNDO_AGAIN:
        print_message(
            "if an undo cannot work: remove the effect by hand and add --no-effect, or add --keep to let it stay"
        )
    action = _APPLY_DESCRIPTIONS[request.resolution]
    print_message(f"nothing was changed. This command {action}, and touches no other call:")
    if request.as_json:
        notify(command)
    else:
        printer.print_text(no_wrap(f"  {command}"))


def _print_calls(
    printer: LinePrinter, calls: list[EscalatedCall], resolution: ResolveAction, tools_without_undo: set[str]
) -> None:
    printer.print_text(format_outstanding_effects(Counter(call.record.tool for call in calls)))
    if sys.stdout.isatty():
        printer.print_lines(render_calls(call.record for call in calls[:_MAX_SHOWN_ROWS]))
    else:
        printer.fit_id_column(call.record.call_id for call in calls[:_MAX_SHOWN_ROWS])
        printer.print_row(build_header())
        for call in calls[:_MAX_SHOWN_ROWS]:
            printer.print_row(build_call_row(LocatedCall(call.partition, call.record)))
    if len(calls) > _MAX_SHOWN_ROWS:
        printer.print_text(f"and {len(calls) - _MAX_SHOWN_ROWS:,} more (--json has all)")
    for group in group_escalated([call.summary for call in calls])[:_MAX_SHOWN_ROWS]:
        options = f"{format_tool_option(group.tool)} --cause {group.key}"
        example = describe_escalation(group.oldest)
        printer.print_text(printable(f"{group.call_count:,} with {options}, such as: {example}"))
    # The first rules version dropped the arguments that an undo needs. Such calls are listed, but lack `may_stand`.
    if manual_undo_count := sum(not call.record.may_stand for call in calls):
        printer.print_text(format_manual_undo_advice(manual_undo_count))
    if tools_without_undo:
        printer.print_text(_format_no_undo_advice(tools_without_undo))
    if resolution is ResolveAction.NO_EFFECT:
        printer.print_lines(_describe_effects([call.summary for call in calls]))


def _describe_effects(summaries: Sequence[Story]) -> Iterator[str]:
    """Warn of possible effects. Unlike a `CallRecord`, a summary tells a late success from an error."""
    if succeeded := sum(summary.tool_outcome is Outcome.SUCCESS for summary in summaries):
        yield f"the tool has reported a success for {succeeded:,} of them: `epochfence audit find` shows which"
    if in_doubt := sum(not summary.is_answered for summary in summaries):
        yield f"the tool never said whether it had an effect for {in_doubt:,} of them: check the backend"
