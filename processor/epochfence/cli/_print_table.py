"""Terminal and JSON rendering of the epoch table, for `epochfence table` and `resolve`.

The epoch table holds the current `CallRecord` of each call. A successful call is rolled back by a separate undo call,
so its outcome also depends on `undos`, the states of those undo calls by id. An *unsettled* call may have a late side
effect that still needs undoing.
"""

import json
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Any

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
from epochfence.cli._streams import notify
from epochfence.clients.reading.epoch_table import CallInTable, Standing, TablePartition, standing_of
from epochfence.operations.table_listing import Undos, outcome_of
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.text.printable import printable
from epochfence.wire.jsonl import to_json

STATUSES = tuple(status for status in Status if status is not Status.UNRECOGNIZED)
_PARTITION = 3
_SEQ = 6
_CALL = 24
_STANDS = 15
_COMMITTED = 18
_ALARM = 9

_MEASURED = 100
"""How many call ids to measure when sizing the id column."""


def call_json(call: CallInTable, undos: Undos | None = None) -> bytes:
    values = {"type": "call_record", "partition": call.partition, **to_json(call.record)}
    values["outcome"] = outcome_of(call.record, undos)
    return json.dumps(values, ensure_ascii=False).encode() + b"\n"


def print_table(lines: Lines, partitions: Iterable[TablePartition], as_json: bool, undos: Undos) -> None:
    """Print one line per selected call. Text output also has a header, and totals that include unselected calls."""
    standings: Counter[Standing] = Counter()
    stands_at: list[str] = []
    for partition in partitions:
        # Delay the header until the first partition has loaded, so that a connection error prints none.
        if not as_json and not stands_at:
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
    """Return the partition's checkpoint sequence number as text, and warn if its table is being rebuilt."""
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
    by_status = {status: sum(n for s, n in standings.items() if s.status is status) for status in STATUSES}
    unsettled = sum(n for standing, n in standings.items() if standing.unsettled)
    total = standings.total()
    parts = ", ".join(f"{count:,} {status}" for status, count in by_status.items() if count)
    calls = "1 call" if total == 1 else f"{total:,} calls"
    if parts:
        calls += f": {parts}"
    return [f"{calls}; {unsettled:,} unsettled", f"seq by partition: {', '.join(stands_at)}"]


def header() -> list[Cell]:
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
    record = call.record
    state = outcome_of(record, undos)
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
    """Return the reason why an unwanted side effect may remain, or an empty string."""
    if record.unsettled:
        return "UNSETTLED"
    if record.status is Status.ESCALATED:
        return "ESCALATED"
    if record.may_stand:
        # A late effect was reported, but not undone.
        return "REPORTED"
    # A flagged effect cannot be undone, because rules version 1 dropped the call's arguments.
    return "FLAGGED" if record.has_flagged_effect else ""


_BODIES = frozenset({"arguments", "evidence"})
_NAME_CELLS = 22


def print_call(lines: Lines, call: CallInTable, undos: Undos) -> None:
    """Print a call's record, one field per line."""
    state = outcome_of(call.record, undos)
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
    if name == "unsettled" and record.unsettled:
        return UNSETTLED_STYLE
    return ""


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
    if value != "":
        return printable(str(value))
    return "(empty)"
