"""`epochfence resolve`: closes calls whose effect may still stand: undo again, undone by hand, or kept."""

import asyncio
import getpass
import os
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Annotated, NamedTuple

import typer

from epochfence.audit.render.words import only_flagged, sentence, standing_effects
from epochfence.audit.times import TimeRange
from epochfence.cli._archive import Since, Until, log_options, require_tool, time_range
from epochfence.cli._lines import Lines
from epochfence.cli._options import BootstrapServers, Prefix, ToolOption
from epochfence.cli._streams import notify
from epochfence.cli.table import call_cells, call_json, header, without_undo, without_undo_at
from epochfence.clients.connections.opening import connect
from epochfence.clients.operator import NothingToResolveError, Operator, Resolved, is_what_was_wanted
from epochfence.clients.reading.table import CallInTable
from epochfence.clients.round_trip import NoSuchCallError
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.file.database import LogFile
from epochfence.log.file.paths import path_of
from epochfence.logger import configure_logs
from epochfence.protocol.conventions.relations import undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings, load_settings
from epochfence.stories import State, state_after
from epochfence.stories.commands import command
from epochfence.text.printable import printable
from epochfence.wire.jsonl import write_decision
from epochfence.wire.routing import key_of, partition_of

_SHOWN = 50


class Way(NamedTuple):
    """What the person says: the call is UNDONE or KEPT. BEING_UNDONE asks for the undo again."""

    state: State
    note: str = ""

    def of(self, operator: Operator, call_id: str) -> AsyncIterator[CommittedDecision]:
        """Say it about one call. Yields each decision."""
        if self.state is State.BEING_UNDONE:
            return operator.compensate_again(call_id)
        return (operator.keep if self.state is State.KEPT else operator.done)(call_id, self.note)


class Chosen(NamedTuple):
    """Calls chosen by their tool and time, in the log of these options."""

    tool: str | None
    within: TimeRange
    bootstrap_servers: str | None
    prefix: str | None


def register(app: typer.Typer) -> None:
    """Add the verb to the command line."""
    app.command("resolve", epilog="Example: epochfence resolve --tool charge --since 2h --apply")(resolve)


def resolve(
    call_id: Annotated[
        str | None, typer.Argument(metavar="CALL_ID", help="Resolve this call at once. --apply is not needed.")
    ] = None,
    tool: ToolOption = None,
    since: Since = None,
    until: Until = None,
    apply: Annotated[
        bool, typer.Option("--apply", help="Resolve the chosen calls. Without it, the command only prints them.")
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
    """Close calls that need a person: undo them again, or record that the effect is gone or stays.

    Name one call, or choose calls by tool and time. With CALL_ID, the command sends the undo again and does not wait
    for it. Without CALL_ID, it needs --apply and waits for the undos. It stops after 10 seconds without an answer.

    --since and --until look at the time when the last epoch of a call began, or when its late success arrived.

    For an undo, the agent or a compensator for the tool must be running. --done and --keep need neither. They record
    the name of your user with the note.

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
    way = Way(State.KEPT if keep else State.UNDONE if done else State.BEING_UNDONE, note or "")
    configure_logs()
    if settings.log is not None:
        LogFile(path_of(settings.log)).close()  # refuses a wrong path, where a connection would create an empty log
    if call_id is None:
        asyncio.run(_resolve_all(settings, Chosen(tool, within, bootstrap_servers, prefix), way, as_json, apply=apply))
        return
    _resolve_one(settings, call_id, way, as_json, bootstrap_servers, prefix)


def _resolve_one(
    settings: Settings, call_id: str, way: Way, as_json: bool, bootstrap_servers: str | None, prefix: str | None
) -> None:
    last = asyncio.run(_resolve(settings, call_id, way, as_json)).decision
    is_kept = way.state is State.KEPT
    if not (state_after(last) is State.KEPT if is_kept else is_what_was_wanted(last, done=way.state is State.UNDONE)):
        raise EpochfenceError(
            f"call {call_id!r} is not resolved: {sentence(last)} Another program may have changed it: "
            "see `epochfence audit timeline`"
        )
    hopeless = set[str]()
    if way.state is State.BEING_UNDONE:
        hopeless = without_undo_at([(last.tool or "", last.call_id, last.decided_at_ms)], bootstrap_servers, prefix)
    if hopeless:
        last = asyncio.run(_leave_to_a_person(settings, last))
    if not as_json:
        state = state_after(last) or way.state
        Lines().text("the call still needs a person" if state is State.NEEDS_A_PERSON else f"the call is {state}")
    if way.state is State.BEING_UNDONE:
        timeline = command("audit timeline", call_id, log_options(bootstrap_servers, prefix))
        notify(
            "the undo is only asked for. It runs only if an agent or a compensator with this tool is running. "
            f"`{timeline}` shows how it ends"
        )
        # A warning and no refusal, because the tool may have got an undo since.
        for name in hopeless:
            notify(
                f"{printable(name)} had no undo at its last try. If it still has none, the effect stays. "
                "Then close it with --done or --keep"
            )


def _user() -> str:
    """The user's name for the log. In a container, the user id may have no name."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):
        return f"with the user id {os.getuid()}"


async def _resolve(settings: Settings, call_id: str, way: Way, as_json: bool) -> CommittedDecision:
    async with connect(settings) as connection:
        operator = Operator(connection, f"operator {_user()}")
        try:
            return await _last(way.of(operator, call_id), as_json)
        except (NothingToResolveError, NoSuchCallError) as error:
            try:  # a succeeded call needs a person if the call that undoes it does
                return await _last(way.of(operator, undo_id(call_id)), as_json)
            except (NothingToResolveError, NoSuchCallError):
                raise error from None


async def _leave_to_a_person(settings: Settings, again: Decision) -> Decision:
    async with connect(settings) as connection:
        return (await Operator(connection, f"operator {_user()}").leave_to_a_person(again)).decision


async def _last(decisions: AsyncIterator[CommittedDecision], as_json: bool) -> CommittedDecision:
    last: CommittedDecision | None = None
    async for last in decisions:
        _print_decision(last, as_json)
    assert last is not None, "each way yields a decision or raises"
    return last


def _print_decision(found: CommittedDecision, as_json: bool) -> None:
    if as_json:
        Lines().json(write_decision(found.decision))
    else:
        Lines().text(printable(f"partition {found.partition} seq {found.decision.seq}: {sentence(found.decision)}"))


# ---- all of a tool and a time -------------------------------------------------------------------------------------


async def _resolve_all(settings: Settings, chosen: Chosen, way: Way, as_json: bool, *, apply: bool) -> None:
    async with connect(settings) as connection:
        operator = Operator(connection, f"operator {_user()}")
        calls = await operator.standing(
            tool=chosen.tool, since_ms=chosen.within.since_ms, until_ms=chosen.within.until_ms
        )
        if chosen.tool is not None and not calls:
            require_tool(chosen.tool, (), chosen.bootstrap_servers, chosen.prefix)
        again = way.state is State.BEING_UNDONE
        hopeless = without_undo(calls, chosen.bootstrap_servers, chosen.prefix) if again and calls else set()
        if not apply:
            _show([_in_table(record, connection.partition_count) for record in calls], way, hopeless, as_json)
            return
        if chosen.tool is not None:
            _require_one_tool(chosen.tool, calls)
        call_ids = [record.call_id for record in calls if record.may_stand]
        resolved = operator.compensate_all_again(call_ids) if again else _one_by_one(operator, call_ids, way)
        told = [one async for one in _printed(resolved, as_json)]
        for newest in (one.newest.decision for one in told if one.newest is not None):
            if newest.tool in hopeless and state_after(newest) is State.BEING_UNDONE:
                await operator.leave_to_a_person(newest)
    _sum_up(calls, told, way, hopeless)


def _require_one_tool(name: str, calls: Iterable[CallRecord]) -> None:
    """Two agents may have a tool of this name. A change needs the name that the log has."""
    tools = sorted({record.tool for record in calls})
    if len(tools) > 1:
        raise UsageError(f"--tool {name!r} fits {', '.join(tools[:8])}. Nothing was changed: name one of them")


def _sum_up(calls: Sequence[CallRecord], told: Sequence[Resolved], way: Way, hopeless: set[str]) -> None:
    is_keep = way.state is State.KEPT
    closed, refused = sum(one.kept if is_keep else one.undone for one in told), [o for o in told if o.newest is None]
    notify(f"{closed:,} of {len(calls):,} calls are {State.KEPT if is_keep else State.UNDONE}")
    flagged = sum(not record.may_stand for record in calls)
    if flagged:
        notify(only_flagged(flagged))
    waiting = len(told) - closed - len(refused)
    if waiting and hopeless:
        notify(_no_undo(hopeless))
    if waiting > sum(record.tool in hopeless for record in calls):
        notify(
            f"{waiting:,} are not {State.KEPT if is_keep else State.UNDONE} yet: check that a compensator for their "
            "tool is running. `epochfence audit timeline` shows whether it fails"
        )
    if refused:
        raise EpochfenceError(f"{len(refused):,} calls could not be resolved. The first: {refused[0].why_not}")
    if closed < len(calls):
        raise typer.Exit(1)


def _no_undo(tools: set[str]) -> str:
    return printable(
        f"there is no undo for {', '.join(sorted(tools))}: close these calls with --done if the effect is gone, or "
        "with --keep if it stays"
    )


def _in_table(record: CallRecord, partition_count: int) -> CallInTable:
    return CallInTable(partition_of(key_of(record.call_id), partition_count), record)


def _show(calls: Sequence[CallInTable], way: Way, hopeless: set[str], as_json: bool) -> None:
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
    if hopeless:
        lines.text(_no_undo(hopeless))
    late = sum(call.record.unsettled or call.record.has_reported_effect for call in calls)
    if late and way.state is State.UNDONE:
        lines.text(f"the tool has reported a late effect for {late:,} of them: `epochfence audit find` shows which")
    if any(call.record.may_stand and call.record.tool not in hopeless for call in calls):
        does = {State.UNDONE: "records that you have undone them", State.KEPT: "records that their effects stay"}
        lines.text(
            f"nothing was changed. The same command with --apply {does.get(way.state, 'compensates them again')}"
        )


async def _one_by_one(operator: Operator, call_ids: Iterable[str], way: Way) -> AsyncIterator[Resolved]:
    for call_id in call_ids:
        try:
            found = [found async for found in way.of(operator, call_id)]
        except EpochfenceError as error:
            yield Resolved(call_id, None, str(error))
        else:
            yield Resolved(call_id, found[-1])


async def _printed(resolved: AsyncIterator[Resolved], as_json: bool) -> AsyncIterator[Resolved]:
    async for one in resolved:
        if one.newest is not None:
            _print_decision(one.newest, as_json)
        yield one
