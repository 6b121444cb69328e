"""`epochfence resolve`: closes calls whose effect may still stand: undo again, undone by hand, or kept."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Annotated, NamedTuple

import typer

from epochfence.audit.render.decision_sentences import only_flagged, sentence, standing_effects
from epochfence.audit.time_ranges import TimeRange
from epochfence.cli._lines import Lines
from epochfence.cli._log_options import (
    Since,
    Until,
    log_options,
    require_tool,
    time_range,
    without_undo,
    without_undo_at,
)
from epochfence.cli._options import BootstrapServers, Prefix, ToolOption
from epochfence.cli._print_table import call_cells, call_json, header
from epochfence.cli._streams import notify
from epochfence.clients.connections.opening import connect
from epochfence.clients.operator import Operator
from epochfence.clients.reading.epoch_table import CallInTable
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.file.database import LogFile
from epochfence.log.file.paths import path_of
from epochfence.logger import configure_logs
from epochfence.operations.resolving import Resolution, ResolvedCalls, Resolver, require_one_tool, user_name
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings, load_settings
from epochfence.stories import State, state_after
from epochfence.stories.commands import command
from epochfence.text.printable import printable
from epochfence.wire.jsonl import write_decision
from epochfence.wire.routing import key_of, partition_of

_SHOWN = 50
_WITH_APPLY = {
    Resolution.UNDO_AGAIN: "compensates them again",
    Resolution.DONE: "records that you have undone them",
    Resolution.KEEP: "records that their effects stay",
}


class _CallSelection(NamedTuple):
    """Calls chosen by their tool and time, in the log of these options."""

    tool: str | None
    within: TimeRange
    bootstrap_servers: str | None
    prefix: str | None


def register(app: typer.Typer) -> None:
    """Add the subcommand to the command line."""
    app.command("resolve", epilog="Example: epochfence resolve --tool charge --since 2h --apply")(resolve)


def resolve(
    call_id: Annotated[
        str | None, typer.Argument(metavar="CALL_ID", help="Resolve this call at once. --apply is not needed.")
    ] = None,
    tool: ToolOption = None,
    since: Since = None,
    until: Until = None,
    apply: Annotated[
        bool, typer.Option("--apply", help="Resolve the selected calls. The default is a dry run.")
    ] = False,
    done: Annotated[
        bool, typer.Option("--done", help="Record that there is no effect, or that you have undone it yourself.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each decision, or each chosen call, as one line of JSON.")
    ] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    keep: Annotated[bool, typer.Option("--keep", help="Record that the effect stays. Nothing is undone.")] = False,
    note: Annotated[
        str | None, typer.Option(metavar="TEXT", help="With --keep or --done: the reason, for later readers.")
    ] = None,
) -> None:
    """Resolve escalated calls (`needs a person`): retry the undo, or record that the effect is gone or stays.

    With CALL_ID, it dispatches the undo and returns without waiting for it. Selecting calls by tool and time needs
    --apply, and waits for the undos. It times out after 10 seconds without a response.

    --since and --until look at the time when the last epoch of a call began, or when its late success arrived.

    A retry needs a running agent or compensator for the tool. --done and --keep do not, and record your user name with
    the note.

    Exit codes:

    - 0: the calls are compensated again, or --done or --keep is recorded.
    - 1: a call is unknown, has nothing to undo, or could not be resolved. Without CALL_ID: a call is not closed.
    - 2: the log has no call of the tool.
    - 3: with CALL_ID, no decision came in time. It may still come: repeat the command.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    within = time_range(since, until)
    if call_id is None and tool is None and within == TimeRange():
        raise UsageError("name a call, or choose calls by --tool, --since or --until")
    if call_id is not None and (tool is not None or within != TimeRange()):
        raise UsageError("--tool, --since and --until choose calls: leave them out if you name one")
    if done and keep:
        raise UsageError("--done says that the effect is gone, and --keep that it stays: give one of them")
    if note is not None and not done and not keep:
        raise UsageError("--note needs --keep or --done")
    resolution = _resolution(done=done, keep=keep)
    configure_logs()
    if settings.log is not None:
        LogFile(path_of(settings.log)).close()  # refuses a wrong path, where a connection would create an empty log
    chosen = _CallSelection(tool, within, bootstrap_servers, prefix)
    if call_id is None:
        asyncio.run(_resolve_all(settings, chosen, resolution, note or "", as_json, apply=apply))
    else:
        asyncio.run(_resolve_one(settings, call_id, chosen, resolution, note or "", as_json))


def _resolution(*, done: bool, keep: bool) -> Resolution:
    if keep:
        return Resolution.KEEP
    if done:
        return Resolution.DONE
    return Resolution.UNDO_AGAIN


async def _resolve_one(
    settings: Settings, call_id: str, chosen: _CallSelection, resolution: Resolution, note: str, as_json: bool
) -> None:
    """Resolve one call and print its state. A call whose tool has no undo goes back to an operator at once."""
    undoless_tools = set[str]()
    async with connect(settings) as connection:
        operator = Operator(connection, f"operator {user_name()}")
        last = await Resolver(operator, resolution, note, partial(_print_decision, as_json)).resolve(call_id)
        if not resolution.is_recorded_by(last):
            raise EpochfenceError(
                f"call {call_id!r} is not resolved: {sentence(last)} Another program may have changed it: "
                "see `epochfence audit timeline`"
            )
        if resolution is Resolution.UNDO_AGAIN:
            call = last.tool or "", last.call_id, last.decided_at_ms
            undoless_tools = without_undo_at([call], chosen.bootstrap_servers, chosen.prefix)
        if undoless_tools:
            last = (await operator.leave_to_a_person(last)).decision
    if not as_json:
        state = state_after(last) or resolution.value
        Lines().text("the call still needs a person" if state is State.NEEDS_A_PERSON else f"the call is {state}")
    if resolution is Resolution.UNDO_AGAIN:
        _warn_of_open_undo(call_id, undoless_tools, log_options(chosen.bootstrap_servers, chosen.prefix))


def _warn_of_open_undo(call_id: str, undoless_tools: set[str], log: str) -> None:
    notify(
        "the undo is only asked for. It runs only if an agent or a compensator with this tool is running. "
        f"`{command('audit timeline', call_id, log)}` shows how it ends"
    )
    # A warning and no refusal, because the tool may have got an undo since.
    for name in undoless_tools:
        notify(
            f"{printable(name)} had no undo at its last try. If it still has none, the effect stays. "
            "Then close it with --done or --keep"
        )


def _print_decision(as_json: bool, committed: CommittedDecision) -> None:
    decision = committed.decision
    if as_json:
        Lines().json(write_decision(decision))
    else:
        Lines().text(printable(f"partition {committed.partition} seq {decision.seq}: {sentence(decision)}"))


# ---- all of a tool and a time -------------------------------------------------------------------------------------


async def _resolve_all(
    settings: Settings, chosen: _CallSelection, resolution: Resolution, note: str, as_json: bool, *, apply: bool
) -> None:
    """Resolve the chosen calls that need an operator. Without `apply`, only list them."""
    async with connect(settings) as connection:
        operator = Operator(connection, f"operator {user_name()}")
        calls = await operator.standing(
            tool=chosen.tool, since_ms=chosen.within.since_ms, until_ms=chosen.within.until_ms
        )
        if chosen.tool is not None and not calls:
            require_tool(chosen.tool, (), chosen.bootstrap_servers, chosen.prefix)
        undoless_tools = set[str]()
        if calls and resolution is Resolution.UNDO_AGAIN:
            undoless_tools = without_undo(calls, chosen.bootstrap_servers, chosen.prefix)
        if not apply:
            _show(
                [_in_table(record, connection.partition_count) for record in calls], resolution, undoless_tools, as_json
            )
            return
        if chosen.tool is not None:
            require_one_tool(chosen.tool, calls)
        resolver = Resolver(operator, resolution, note, partial(_print_decision, as_json))
        resolved = await resolver.resolve_all(calls, undoless_tools)
    _sum_up(resolved, resolution.goal, undoless_tools, sum(record.tool in undoless_tools for record in calls))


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


def _in_table(record: CallRecord, partition_count: int) -> CallInTable:
    return CallInTable(partition_of(key_of(record.call_id), partition_count), record)


def _show(calls: Sequence[CallInTable], resolution: Resolution, undoless_tools: set[str], as_json: bool) -> None:
    """Print the chosen calls. Nothing is changed."""
    lines = Lines()
    if as_json:
        for call in calls:
            lines.json(call_json(call))
        return
    if not calls:
        lines.text("none of the chosen calls has an effect that may still stand")
        return
    lines.text(standing_effects(Counter(call.record.tool for call in calls)))
    lines.make_room_for(call.record.call_id for call in calls[:_SHOWN])
    lines.row(header())
    for call in calls[:_SHOWN]:
        lines.row(call_cells(call))
    if len(calls) > _SHOWN:
        lines.text(f"and {len(calls) - _SHOWN:,} more (--json has all)")
    flagged = sum(not call.record.may_stand for call in calls)
    if flagged:
        lines.text(only_flagged(flagged))
    if undoless_tools:
        lines.text(_no_undo(undoless_tools))
    late = sum(call.record.unsettled or call.record.has_reported_effect for call in calls)
    if late and resolution is Resolution.DONE:
        lines.text(f"the tool has reported a late effect for {late:,} of them: `epochfence audit find` shows which")
    if any(call.record.may_stand and call.record.tool not in undoless_tools for call in calls):
        lines.text(f"nothing was changed. The same command with --apply {_WITH_APPLY[resolution]}")
