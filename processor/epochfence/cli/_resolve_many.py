"""`epochfence resolve` without a call id: the dry run, and the command that it prints."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import typer

from epochfence.audit.render.decision_sentences import only_flagged, sentence, standing_effects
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
from epochfence.operations.call_selection import CallFilter, EscalatedCall, Selection, select_calls
from epochfence.operations.resolving import Resolution, ResolvedCalls, Resolver, require_one_tool, user_name
from epochfence.settings import Settings
from epochfence.stories import State
from epochfence.stories.causes import cause_text
from epochfence.stories.commands import shell_word, tool_option
from epochfence.text.printable import printable
from epochfence.wire.jsonl import write_decision

_SHOWN = 50
_PROGRESS_EVERY_S = 2.0
_WITH_APPLY = {
    Resolution.UNDO_AGAIN: "retries their undos",
    Resolution.DONE: "records that none of them has an effect any more",
    Resolution.KEEP: "records that their effects stay",
}
_FLAGS = {Resolution.UNDO_AGAIN: "", Resolution.DONE: "--done", Resolution.KEEP: "--keep"}


class Request(NamedTuple):
    """What the operator asks for, and the options that name the log."""

    resolution: Resolution
    note: str
    as_json: bool
    bootstrap_servers: str | None
    prefix: str | None
    ids_file: Path | None


def print_decision(as_json: bool, committed: CommittedDecision) -> None:
    """Print a decision as one line."""
    decision = committed.decision
    if as_json:
        Lines().json(write_decision(decision))
    else:
        Lines().text(printable(f"partition {committed.partition} seq {decision.seq}: {sentence(decision)}"))


async def resolve_many(
    settings: Settings, request: Request, wanted: CallFilter, token: str | None, *, apply: bool
) -> None:
    """Resolve the escalated calls that fit the filter and the review token. Without `apply`, only list them."""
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
        if not apply:
            _show(selection, request, undoless_tools, _format_command(request, wanted, token or selection.token))
            return
        if wanted.tool is not None:
            require_one_tool(wanted.tool, records)
        for line in _explain_omissions(selection):
            notify(line)
        resolver = Resolver(operator, request.resolution, request.note, partial(print_decision, request.as_json))
        resolved = await resolver.resolve_all(records, undoless_tools, _create_progress_printer(len(records)))
    _sum_up(resolved, request.resolution.goal, undoless_tools, sum(call.tool in undoless_tools for call in records))


def _find_tools_without_undo(calls: Sequence[EscalatedCall]) -> set[str]:
    """The newest call of a tool decides, because the tool may have got an undo since the older ones."""
    newest = {call.record.tool: call.story for call in sorted(calls, key=lambda call: call.record.opened_at_ms)}
    return {tool for tool, story in newest.items() if not story.has_undo}


def _create_progress_printer(total: int) -> Callable[[int], None]:
    """Plain lines, because the decisions are printed to the same terminal meanwhile."""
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
        first = printable(selection.unmatched_ids[0][:300])
        yield f"lines of --ids that name no selected call: {len(selection.unmatched_ids):,}, such as {first}"
    if selection.unreviewed:
        yield f"left out, because escalated or changed after the review: {selection.unreviewed:,}. Repeat the dry run"
    if selection.missing:
        yield (
            f"reviewed, but closed or changed since: {selection.missing:,}. "
            "`epochfence audit find` shows who has closed a call"
        )


def _sum_up(resolved: ResolvedCalls, goal: State, undoless_tools: set[str], undoless_calls: int) -> None:
    """Say how many calls have reached the goal, and why the others have not. Then the exit code is 1."""
    notify(f"{resolved.closed:,} of {resolved.chosen:,} calls are {goal}")
    if resolved.flagged:
        notify(only_flagged(resolved.flagged))
    if resolved.waiting and undoless_tools:
        notify(_no_undo(undoless_tools))
    if resolved.waiting > undoless_calls:
        notify(
            f"{resolved.waiting:,} are not {goal} yet: check that a compensator for their tool is running. "
            "`epochfence audit timeline` shows whether it fails"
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


def _format_command(request: Request, wanted: CallFilter, token: str) -> str:
    """The command for the listed calls. Its times are absolute, because `--since 2h` would mean another time later."""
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
        "--apply",
    ]
    return " ".join(filter(None, words))


def _show(selection: Selection, request: Request, undoless_tools: set[str], command: str) -> None:
    """Print the selected calls, what is left out, and the command. With --json only the calls go to standard output."""
    lines = Lines()
    calls = selection.calls
    if request.as_json:
        for call in calls:
            lines.json(call_json(CallInTable(call.partition, call.record)))
    elif calls:
        _print_calls(lines, calls, request.resolution, undoless_tools)
    else:
        lines.text("none of the chosen calls needs a person")
    say = notify if request.as_json else lines.text
    for line in _explain_omissions(selection):
        say(line)
    if not any(call.record.may_stand and call.record.tool not in undoless_tools for call in calls):
        return
    say(f"nothing was changed. This command {_WITH_APPLY[request.resolution]}, and touches no other call:")
    if request.as_json:
        notify(command)
    else:
        lines.text(to_copy(f"  {command}"))


def _print_calls(lines: Lines, calls: list[EscalatedCall], resolution: Resolution, undoless_tools: set[str]) -> None:
    lines.text(standing_effects(Counter(call.record.tool for call in calls)))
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
        lines.text(only_flagged(flagged))
    if undoless_tools:
        lines.text(_no_undo(undoless_tools))
    late = sum(call.record.unsettled or call.record.has_reported_effect for call in calls)
    if late and resolution is Resolution.DONE:
        lines.text(f"the tool has reported a late effect for {late:,} of them: `epochfence audit find` shows which")
