"""`epochfence table`: prints the epoch table, the current state of each call."""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Annotated, Any

import typer

from epochfence.audit.render.words import alarm
from epochfence.audit.waiting import tools_without_undo
from epochfence.broker import find_log
from epochfence.call_view.states import state_named, taken_back
from epochfence.cli._archive import log_options, open_cluster
from epochfence.cli._lines import (
    LINE_CELLS,
    STATE_CELLS,
    STATE_STYLES,
    STATUS_STYLES,
    UNSETTLED_STYLE,
    Cell,
    Lines,
    cropped,
    moment,
    size,
)
from epochfence.cli._options import BootstrapServers, OutcomeOption, Prefix
from epochfence.cli._streams import notify
from epochfence.clients.reading.table import CallInTable, Standing, TablePartition, read_call, read_table, standing_of
from epochfence.errors import EpochfenceError, UsageError
from epochfence.logger import configure_logs
from epochfence.protocol.conventions.relations import is_undo, undo_id
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.settings import load_settings
from epochfence.stories import State, state_of_record
from epochfence.text.printable import printable
from epochfence.wire.jsonl import to_json

_STATUSES = tuple(status for status in Status if status is not Status.UNRECOGNIZED)
_PARTITION, _SEQ, _CALL, _STANDS, _COMMITTED, _ALARM = 3, 6, 24, 15, 18, 9

Undos = Mapping[str, State]
"""The states of the calls that undo succeeded calls, by their own ids."""
_MEASURED = 100
"""The first calls, whose ids give their column its width."""


def register(app: typer.Typer) -> None:
    """Add the verb to the command line."""
    app.command("table", epilog="Example: epochfence table --unsettled")(table)


def table(
    call_id: Annotated[str | None, typer.Argument(metavar="CALL_ID", help="Print every field of this call.")] = None,
    status: Annotated[
        str | None, typer.Option(metavar="STATUS", help=f"Print only calls with this status: {', '.join(_STATUSES)}.")
    ] = None,
    unsettled: Annotated[
        bool, typer.Option("--unsettled", help="Print only calls with a late effect that is not undone yet.")
    ] = False,
    standing: Annotated[
        bool,
        typer.Option("--standing", help="Print only calls with an effect that may still stand: see `resolve`."),
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each call as one line of JSON, with arguments.")
    ] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    outcome: OutcomeOption = None,
) -> None:
    """Print the state of each call that the processor remembers.

    If calls have an effect that may still stand (exist), the first line counts them by tool. The last lines count all
    calls by status, and show for each partition the sequence number of the newest decision in the table.

    The table is up to two seconds behind the decisions. The processor forgets a closed call after `retention_ms`. If
    the call that you name is not in the table, the exit code is 1.
    """
    wanted = _wanted(status, unsettled, standing)
    state = None if outcome is None else state_named(outcome)
    if call_id is not None and (wanted is not None or state is not None):
        raise UsageError("--status, --outcome, --unsettled and --standing choose calls: leave them out if you name one")
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    bootstrap = find_log(settings)
    configure_logs()
    lines = Lines()
    if call_id is None:
        # The table is read twice, because only one partition fits into memory.
        first = read_table(
            settings, bootstrap, wanted=lambda one: may_stand(one) or is_undo(one.call_id), notify=notify
        )
        special = [record for partition in first for record in partition.calls()]
        undos = {record.call_id: state_of_record(record) for record in special if is_undo(record.call_id)}
        if not as_json and (wanted is None or standing):
            _print_may_stand(lines, list(filter(may_stand, special)), bootstrap_servers, prefix)
        chosen = wanted if state is None else _in_state(state, undos, wanted)
        _print_table(lines, read_table(settings, bootstrap, wanted=chosen, notify=notify), as_json, undos)
        return
    found = read_call(settings, bootstrap, call_id, notify=notify)
    if found is None:
        raise EpochfenceError(
            f"there is no call {call_id!r} in {settings.topic_prefix}epoch-table: it was never opened, or "
            "it is closed and forgotten. `epochfence decisions --call` shows its decisions"
        )
    is_done = state_of_record(found.record) is State.DONE
    undo = read_call(settings, bootstrap, undo_id(call_id), notify=notify) if is_done else None
    undos = {} if undo is None else {undo.record.call_id: state_of_record(undo.record)}
    if as_json:
        lines.json(call_json(found, undos))
    else:
        _print_call(lines, found, undos)


def _state(record: CallRecord, undos: Undos | None) -> State:
    own = state_of_record(record)
    return taken_back(undos.get(undo_id(record.call_id), State.FAILED)) if undos and own is State.DONE else own


def _in_state(state: State, undos: Undos, wanted: Callable[[CallRecord], bool] | None) -> Callable[[CallRecord], bool]:
    return lambda record: _state(record, undos) is state and (wanted is None or wanted(record))


def _wanted(status: str | None, unsettled: bool, standing: bool) -> Callable[[CallRecord], bool] | None:
    if status is not None and status.upper() not in _STATUSES:
        raise UsageError(f"--status is one of {', '.join(_STATUSES)}")
    if status is None and not unsettled and not standing:
        return None
    chosen = None if status is None else Status(status.upper())

    def wanted(record: CallRecord) -> bool:
        has_status = chosen is None or record.status is chosen
        return has_status and (record.unsettled or not unsettled) and (not standing or may_stand(record))

    return wanted


def may_stand(record: CallRecord) -> bool:
    """Whether an effect of the call may still exist, even if it cannot be compensated again."""
    return record.may_stand or record.has_flagged_effect


def _print_may_stand(
    lines: Lines, records: list[CallRecord], bootstrap_servers: str | None, prefix: str | None
) -> None:
    if records:
        tools = Counter[str | None](record.tool for record in records)
        flagged = Counter[str | None](record.tool for record in records if not record.may_stand)
        hopeless = without_undo(records, bootstrap_servers, prefix)
        lines.text(alarm(tools, flagged, hopeless, log_options(bootstrap_servers, prefix)))


def without_undo(records: Iterable[CallRecord], bootstrap_servers: str | None, prefix: str | None) -> set[str]:
    """The tools of these calls that have no undo, as far as the log may be read."""
    calls = [(record.tool, record.call_id, record.opened_at_ms) for record in records]
    return without_undo_at(calls, bootstrap_servers, prefix)


def without_undo_at(calls: list[tuple[str, str, int]], bootstrap_servers: str | None, prefix: str | None) -> set[str]:
    """The same for calls without their records: (tool, call_id, a time in its life)."""
    try:
        return tools_without_undo(open_cluster(bootstrap_servers, prefix), calls)
    except EpochfenceError:
        return set()


def call_json(call: CallInTable, undos: Undos | None = None) -> bytes:
    """A call's record as a line of JSON."""
    values = {"type": "call_record", "partition": call.partition, **to_json(call.record)}
    values["outcome"] = _state(call.record, undos)
    return json.dumps(values, ensure_ascii=False).encode() + b"\n"


def _print_table(lines: Lines, partitions: Iterable[TablePartition], as_json: bool, undos: Undos) -> None:
    standings: Counter[Standing] = Counter()
    stands_at: list[str] = []
    for partition in partitions:
        if not as_json and not stands_at:  # only after the cluster has answered
            lines.make_room_for(record.call_id for record in islice(partition.calls(), _MEASURED))
            lines.row(header())
        for record in partition.calls():
            call = CallInTable(partition.number, record)
            if as_json:
                lines.json(call_json(call, undos))
                continue
            lines.row(call_cells(call, undos))
            standings[standing_of(record)] += 1
        standings += partition.others()
        stands_at.append(_stands_at(partition))
    if not as_json:
        for line in summary(standings, stands_at):
            lines.text(line)


def _stands_at(partition: TablePartition) -> str:
    if partition.checkpoint is not None:
        return f"{partition.number}: {partition.checkpoint.seq}"
    if partition.has_calls:
        notify(
            f"the table of partition {partition.number} has no checkpoint: a processor is building it again, and calls "
            "may be missing"
        )
        return f"{partition.number}: being rebuilt"
    return f"{partition.number}: nothing decided"


def summary(standings: Counter[Standing], stands_at: list[str]) -> list[str]:
    """The last lines: totals of the whole table."""
    by_status = {status: sum(n for s, n in standings.items() if s.status is status) for status in _STATUSES}
    unsettled = sum(n for standing, n in standings.items() if standing.unsettled)
    total = standings.total()
    parts = ", ".join(f"{count:,} {status}" for status, count in by_status.items() if count)
    return [
        f"{total:,} call{'' if total == 1 else 's'}" + (f": {parts}" if parts else "") + f"; {unsettled:,} unsettled",
        f"seq by partition: {', '.join(stands_at)}",
    ]


def header() -> list[Cell]:
    """The names of the columns of `call_cells`."""
    return [
        Cell("P", _PARTITION, "bold", right=True),
        Cell("SEQ", _SEQ, "bold", right=True),
        Cell("CALL", _CALL, "bold", yields=True),
        Cell("LIVE, STATUS", _STANDS, "bold"),
        Cell("COMMITTED", _COMMITTED, "bold"),
        Cell("ALARM", _ALARM, "bold"),
        Cell("OUTCOME", STATE_CELLS, "bold"),
        Cell("TOOL", style="bold"),
    ]


def call_cells(call: CallInTable, undos: Undos | None = None) -> list[Cell]:
    """The columns of a call's line."""
    record, state = call.record, _state(call.record, undos)
    return [
        Cell(str(call.partition), _PARTITION, right=True),
        Cell(str(record.seq), _SEQ, right=True),
        Cell(printable(record.call_id), _CALL, yields=True),
        Cell(f"{record.live_epoch:>2} {record.status}", _STANDS, STATUS_STYLES.get(record.status, "")),
        Cell(_committed(record), _COMMITTED),
        Cell(_alarm(record), _ALARM, UNSETTLED_STYLE),
        Cell(state, STATE_CELLS, STATE_STYLES[state]),
        Cell(cropped(record.tool, LINE_CELLS)),
    ]


def _committed(record: CallRecord) -> str:
    if record.committed_epoch is None:
        return "-"
    return f"{record.committed_epoch:>2} {record.committed_by} {record.committed_outcome}"


def _alarm(record: CallRecord) -> str:
    if record.unsettled:
        return "UNSETTLED"
    if record.status is Status.ESCALATED:
        return "ESCALATED"
    return "REPORTED" if record.may_stand else "FLAGGED" if record.has_flagged_effect else ""


_BODIES = frozenset({"arguments", "evidence"})
_NAME_CELLS = 22


def _print_call(lines: Lines, call: CallInTable, undos: Undos) -> None:
    state = _state(call.record, undos)
    lines.row(_field("outcome", state, STATE_STYLES[state]))
    lines.row(_field("partition", str(call.partition)))
    values = to_json(call.record)
    for name, value in values.items():
        lines.row(_field(name, _shown(name, value, getattr(call.record, name)), _style(name, call.record)))


def _field(name: str, shown: str, style: str = "") -> list[Cell]:
    return [Cell(name, _NAME_CELLS, "bold"), Cell(shown, style=style)]


def _style(name: str, record: CallRecord) -> str:
    if name == "status":
        return STATUS_STYLES.get(record.status, "")
    return UNSETTLED_STYLE if name == "unsettled" and record.unsettled else ""


def _shown(name: str, value: Any, raw: Any) -> str:
    if name in _BODIES:
        return size(raw)
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if name.endswith(("at_ms", "since_ms")):
        return f"{value} ({moment(value)})"
    if name == "remembered_orphans":
        return ", ".join(f"{orphan['outcome']} {orphan['execution_digest']}" for orphan in value) or "none"
    return printable(str(value)) if value != "" else "(empty)"
