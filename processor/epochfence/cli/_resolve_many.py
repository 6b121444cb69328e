"""Bulk mode of `epochfence resolve`, which selects escalated calls by filter.

It works in two steps. A dry run lists the matching calls and prints a command with `--reviewed TOKEN --apply`. The
token restricts that command to the calls that the operator saw, so any escalated or changed since are skipped.
`CallRecord.may_stand` means that a call's side effect may still exist and can be resolved. The other selected calls are
*flagged*: they were decided under rules version 1, and must be undone by hand.
"""

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import typer

from epochfence.audit.render.decision_sentences import format_manual_undo_advice, format_outstanding_effects
from epochfence.cli._lines import Lines, to_copy
from epochfence.cli._log_options import log_options, open_cluster, require_tool
from epochfence.cli._print_table import call_cells, call_json, header
from epochfence.cli._streams import notify
from epochfence.clients.connections.opening import connect
from epochfence.clients.operator import Operator
from epochfence.clients.reading.epoch_table import CallInTable
from epochfence.console.groups import group_escalated
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.operations.call_names import find_unknown_names
from epochfence.operations.call_selection import CallFilter, EscalatedCall, Selection, select_calls
from epochfence.operations.resolving import Resolution, ResolvedCalls, Resolver, require_one_tool, user_name
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Outcome
from epochfence.settings import Settings
from epochfence.stories import State, Story, state_after
from epochfence.stories.causes import cause_text
from epochfence.stories.closings import describe_closing
from epochfence.stories.commands import shell_word, tool_option
from epochfence.text.printable import printable
from epochfence.wire.jsonl import write_decision

_SHOWN = 50
_NAMED_IDS = 20
_PROGRESS_EVERY_S = 2.0
_WITH_APPLY = {
    Resolution.UNDO_AGAIN: "retries their undos",
    Resolution.DONE: "records that none of them has an effect any more",
    Resolution.KEEP: "records that their effects stay",
}
_FLAGS = {Resolution.UNDO_AGAIN: "", Resolution.DONE: "--done", Resolution.KEEP: "--keep"}


class Request(NamedTuple):
    """The requested resolution, with the output and log options of the command line."""

    resolution: Resolution
    note: str
    as_json: bool
    bootstrap_servers: str | None
    prefix: str | None
    ids_file: Path | None


async def resolve_many(
    settings: Settings, request: Request, wanted: CallFilter, token: str | None, *, apply: bool
) -> None:
    """Resolve the escalated calls that match the filter and review token. Without `apply`, only list them."""
    log = request.bootstrap_servers, request.prefix
    async with connect(settings) as connection:
        operator = Operator(connection, f"operator {user_name()}")
        within = wanted.within
        standing = await operator.standing(tool=wanted.tool, since_ms=within.since_ms, until_ms=within.until_ms)
        if wanted.tool is not None and not standing:
            require_tool(wanted.tool, (), *log)
        selection = select_calls(open_cluster(*log), standing, wanted, token)
        records = [call.record for call in selection.calls]
        undoless_tools = set[str]()
        if request.resolution is Resolution.UNDO_AGAIN:
            undoless_tools = _find_tools_without_undo(selection.calls)
        unknown_ids = await find_unknown_names(connection, selection.unmatched_ids)
        selection = selection._replace(unmatched_ids=sorted(set(selection.unmatched_ids) - set(unknown_ids)))
        dry_run = _format_dry_run(request, wanted, token or selection.token)
        if not apply:
            nothing = "no call is selected" if wanted.ids else "none of the chosen calls needs a person"
            _show(selection, request, undoless_tools, f"{dry_run} --apply", nothing)
            _warn_of_unknown_ids(unknown_ids)
        else:
            if wanted.tool is not None:
                require_one_tool(wanted.tool, records)
            for line in _explain_omissions(selection):
                notify(line)
            resolved = await _apply(operator, request, records, undoless_tools, dry_run)
            _warn_of_unknown_ids(unknown_ids)
            undoless_calls = sum(call.tool in undoless_tools for call in records)
            _sum_up(resolved, request.resolution.goal, undoless_tools, undoless_calls)
    if unknown_ids:
        raise typer.Exit(1)


async def _apply(
    operator: Operator, request: Request, records: Sequence[CallRecord], undoless_tools: set[str], dry_run: str
) -> ResolvedCalls:
    """Resolve the calls and print each outcome. Requests run concurrently, so Ctrl-C leaves some outcomes unknown."""
    lines = Lines()
    goal = request.resolution.goal
    states = Counter[State | None]()

    def print_outcome(committed: CommittedDecision) -> None:
        decision = committed.decision
        states[state_after(decision)] += 1
        if request.as_json:
            lines.json(write_decision(decision))
        else:
            lines.text(printable(f"{decision.call_id}: {_describe_outcome(decision)}"))

    resolver = Resolver(operator, request.resolution, request.note, print_outcome)
    try:
        return await resolver.resolve_all(records, undoless_tools, _create_progress_printer(len(records)))
    except asyncio.CancelledError:
        notify(
            f"interrupted: at least {states[goal]:,} of {len(records):,} calls are {goal}. Requests that were already "
            "sent still take effect, also for calls that are not shown. This dry run lists the calls that are left:"
        )
        notify(dry_run)
        raise


def _describe_outcome(decision: Decision) -> str:
    state = state_after(decision)
    if state in (State.UNDONE, State.KEPT):
        return describe_closing(decision)
    outcome = "still being undone" if state is State.BEING_UNDONE else str(state or "not resolved")
    error = Story.of(decision.call_id, [decision]).undo_error
    return f"{outcome}. The undo failed: {error}" if error else outcome


def _warn_of_unknown_ids(ids: Sequence[str]) -> None:
    if ids:
        # Flush first, or in a pipe the warning would appear above the long list and be missed.
        sys.stdout.flush()
        notify(
            f"lines of --ids that name no call: {_format_ids(ids)}. Write one call id or UUID per line, without a "
            "header or other columns. A closed call is forgotten after retention_ms"
        )


def _format_ids(ids: Sequence[str]) -> str:
    named = ", ".join(f"{name!r:.300}" for name in ids[:_NAMED_IDS])
    more = f" and {len(ids) - _NAMED_IDS:,} more" if len(ids) > _NAMED_IDS else ""
    return f"{len(ids):,} ({named}{more})"


def _find_tools_without_undo(calls: Sequence[EscalatedCall]) -> set[str]:
    """Judge each tool by its newest call, since an undo may have been added after the older ones."""
    newest = {call.record.tool: call.story for call in sorted(calls, key=lambda call: call.record.opened_at_ms)}
    return {tool for tool, story in newest.items() if not story.has_undo}


def _create_progress_printer(total: int) -> Callable[[int], None]:
    """Return a rate-limited progress callback. A spinner would collide with the outcomes on the same terminal."""
    printed_s = time.monotonic()

    def print_progress(handled: int) -> None:
        nonlocal printed_s
        if time.monotonic() - printed_s >= _PROGRESS_EVERY_S:
            printed_s = time.monotonic()
            notify(f"{handled:,} of {total:,} calls are handled")

    return print_progress


def _explain_omissions(selection: Selection) -> Iterator[str]:
    if selection.being_undone:
        yield (
            f"left out, because the undo is still under way: {selection.being_undone:,}. "
            "`epochfence audit find --outcome being-undone` lists such calls"
        )
    if selection.unmatched_ids:
        yield f"left out, because not escalated or excluded by another option: {_format_ids(selection.unmatched_ids)}"
    if selection.unreviewed:
        yield f"left out, because escalated or changed after the review: {selection.unreviewed:,}. Repeat the dry run"
    if selection.missing:
        yield (
            f"reviewed, but closed or changed since: {selection.missing:,}. "
            "`epochfence audit find` shows who has closed a call"
        )


def _sum_up(resolved: ResolvedCalls, goal: State, undoless_tools: set[str], undoless_calls: int) -> None:
    """Report how many calls reached the target state. If any did not, explain why and exit with 1."""
    notify(f"{resolved.closed:,} of {resolved.chosen:,} calls are {goal}")
    if resolved.flagged:
        notify(format_manual_undo_advice(resolved.flagged))
    if resolved.waiting and undoless_tools:
        notify(_no_undo(undoless_tools))
    if resolved.waiting > undoless_calls:
        notify(
            f"{resolved.waiting:,} are not {goal} yet: check that their agent or compensator is running. "
            "`epochfence audit find --unresolved` shows whether the undos fail"
        )
    if resolved.refusals:
        raise EpochfenceError(
            f"{len(resolved.refusals):,} calls could not be resolved. The first: {resolved.refusals[0]}"
        )
    if resolved.closed < resolved.chosen:
        raise typer.Exit(1)


def _no_undo(tools: set[str]) -> str:
    return printable(
        f"there is no undo for {', '.join(sorted(tools))}: close these calls with --done if the effect is gone, or "
        "with --keep if it stays"
    )


# ---- the dry run ----------------------------------------------------------------------------------------------------


def _format_dry_run(request: Request, wanted: CallFilter, token: str) -> str:
    """Return the command that repeats this selection. Times are absolute, because `--since 2h` would drift."""
    values = {
        "--cause": wanted.cause,
        "--ids": request.ids_file,
        "--since": wanted.within.since_ms,
        "--until": wanted.within.until_ms,
        "--reviewed": token,
        "--note": request.note or None,
    }
    words = [
        "epochfence resolve",
        "" if wanted.tool is None else tool_option(wanted.tool),
        *(f"{name} {shell_word(str(value))}" for name, value in values.items() if value is not None),
        log_options(request.bootstrap_servers, request.prefix),
        _FLAGS[request.resolution],
    ]
    return " ".join(filter(None, words))


def _show(selection: Selection, request: Request, undoless_tools: set[str], command: str, nothing: str) -> None:
    """Print the selected calls, omissions and apply command. With --json, only the calls go to standard output."""
    lines = Lines()
    calls = selection.calls
    if request.as_json:
        for call in calls:
            lines.json(call_json(CallInTable(call.partition, call.record)))
    elif calls:
        _print_calls(lines, calls, request.resolution, undoless_tools)
    else:
        lines.text(nothing)
    say = notify if request.as_json else lines.text
    for line in _explain_omissions(selection):
        say(line)
    if not any(call.record.may_stand and call.record.tool not in undoless_tools for call in calls):
        return
    if request.resolution is Resolution.UNDO_AGAIN:
        say("if an undo cannot work: remove the effect by hand and add --done, or add --keep to let it stay")
    say(f"nothing was changed. This command {_WITH_APPLY[request.resolution]}, and touches no other call:")
    if request.as_json:
        notify(command)
    else:
        lines.text(to_copy(f"  {command}"))


def _print_calls(lines: Lines, calls: list[EscalatedCall], resolution: Resolution, undoless_tools: set[str]) -> None:
    lines.text(format_outstanding_effects(Counter(call.record.tool for call in calls)))
    lines.make_room_for(call.record.call_id for call in calls[:_SHOWN])
    lines.row(header())
    for call in calls[:_SHOWN]:
        lines.row(call_cells(CallInTable(call.partition, call.record)))
    if len(calls) > _SHOWN:
        lines.text(f"and {len(calls) - _SHOWN:,} more (--json has all)")
    for group in group_escalated([call.story for call in calls])[:_SHOWN]:
        options = f"{tool_option(group.tool)} --cause {group.key}"
        lines.text(printable(f"{group.calls:,} with {options}, such as: {cause_text(group.oldest)}"))
    flagged = sum(not call.record.may_stand for call in calls)
    if flagged:
        lines.text(format_manual_undo_advice(flagged))
    if undoless_tools:
        lines.text(_no_undo(undoless_tools))
    if resolution is Resolution.DONE:
        for line in _describe_effects([call.story for call in calls]):
            lines.text(line)


def _describe_effects(stories: Sequence[Story]) -> Iterator[str]:
    """Yield warnings for --done about calls that had, or may have had, a side effect.

    This needs the call summaries, because a `CallRecord` does not distinguish a late success from a late error.
    """
    succeeded = sum(story.tool_outcome is Outcome.SUCCESS for story in stories)
    if succeeded:
        yield f"the tool has reported a success for {succeeded:,} of them: `epochfence audit find` shows which"
    in_doubt = sum(not story.is_answered for story in stories)
    if in_doubt:
        yield f"the tool never said whether it had an effect for {in_doubt:,} of them: check the backend"
