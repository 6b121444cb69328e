"""Terminal and JSON rendering of the epoch table, for `epochfence table` and `resolve`.

A call's *status* is the processor's, such as COMMITTED. Its *outcome* is the `State` shown to users, such as "undone".
A successful call is rolled back by a separate undo call, so its outcome also depends on `undos`, the states of those
undo calls by id. An *unsettled* call may have a late side effect that still needs undoing.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from rich.text import Text

from epochfence.cli._line_printer import MAX_LINE_WIDTH, Cell, LinePrinter, format_body_size, format_utc_time, truncate
from epochfence.cli._print_columns import CallRow, render_columns
from epochfence.cli._streams import notify, print_json_line
from epochfence.cli._styles import STATE_STYLES, STATE_WIDTH, STATUS_STYLES, UNSETTLED_STYLE
from epochfence.clients.reading.epoch_table import LocatedCall, StatusKey, TablePartition, to_status_key
from epochfence.operations.table_listing import UndoStates, get_outcome
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.stories import State
from epochfence.stories.sentences import format_state_counts
from epochfence.text.formatting import pluralize, printable
from epochfence.wire.call_names import get_group_kind, is_undo
from epochfence.wire.jsonl import to_json

STATUSES = tuple(status for status in Status if status is not Status.UNRECOGNIZED)
_PARTITION_WIDTH = 3
_SEQ_WIDTH = 6
_CALL_WIDTH = 24
_STATUS_WIDTH = 15
_COMMITTED_WIDTH = 18
_ALERT_WIDTH = 9
_LABEL_WIDTH = 22
_BODY_FIELDS = frozenset({"arguments", "evidence"})
_NOTE_BY_ALERT = {
    "UNSETTLED": "^ a possible late effect is not undone yet",
    "REPORTED": "^ a possible late effect was reported, but not undone",
    "FLAGGED": "^ a possible late effect must be undone by hand",
}
_ID_SAMPLE_SIZE = 100  # call ids that are measured to size the id column


def encode_call_json(call: LocatedCall, undos: UndoStates | None = None, **more: object) -> bytes:
    values = {"type": "call_record", "partition": call.partition, **to_json(call.record)}
    values["outcome"] = get_outcome(call.record, undos)
    return json.dumps(values | more, ensure_ascii=False).encode() + b"\n"


def print_piped_table(
    printer: LinePrinter, partitions: Iterable[TablePartition], as_json: bool, undos: UndoStates
) -> None:
    """Print one line per selected call. Text output also has a header, and totals that include unselected calls."""
    status_counts: Counter[StatusKey] = Counter()
    positions: list[str] = []
    for partition in partitions:
        # Delay the header until the first partition has loaded, so that a connection error prints none.
        if not as_json and not positions:
            printer.fit_id_column(record.call_id for record in islice(partition.calls(), _ID_SAMPLE_SIZE))
            printer.print_row(build_header())
        for record in partition.calls():
            call = LocatedCall(partition.partition_id, record)
            if as_json:
                print_json_line(encode_call_json(call, undos))
                continue
            printer.print_row(build_call_row(call, undos))
            status_counts[to_status_key(record)] += 1
        status_counts += partition.count_unselected()
        _warn_if_rebuilding(partition)
        positions.append(_describe_position(partition))
    if not as_json:
        printer.print_lines(format_totals(status_counts, positions))


def print_terminal_table(printer: LinePrinter, partitions: Iterable[TablePartition], undos: UndoStates) -> None:
    """Print a compact table for a terminal. Hide finished internal calls, whose effect shows in the tool calls."""
    outcome_counts = Counter[State]()
    hidden_count = 0

    def iter_visible_records() -> Iterator[CallRecord]:
        nonlocal hidden_count
        for partition in partitions:
            _warn_if_rebuilding(partition)
            for record in partition.calls():
                outcome = get_outcome(record, undos)
                if _is_internal_call(record) and not outcome.is_open:
                    hidden_count += 1
                else:
                    outcome_counts[outcome] += 1
                    yield record

    printer.print_lines(render_calls(iter_visible_records(), undos))
    printer.print_text(format_state_counts(outcome_counts) if outcome_counts else "no calls found")
    if hidden_count:
        printer.print_text(f"finished undos, rollbacks and transactions: {hidden_count:,} (--json lists them)")


def _is_internal_call(record: CallRecord) -> bool:
    """Whether this is an undo, transaction or rollback, which only acts on other calls."""
    return is_undo(record.call_id) or get_group_kind(record.call_id, record.tool) is not None


def render_calls(records: Iterable[CallRecord], undos: UndoStates | None = None) -> Iterator[Text]:
    def build_row(record: CallRecord) -> CallRow:
        outcome = get_outcome(record, undos)
        cells = [
            Cell(printable(record.call_id)),
            Cell(printable(record.tool)),
            Cell(outcome, style=STATE_STYLES[outcome]),
            Cell(format_utc_time(record.opened_at_ms).partition(".")[0]),
        ]
        return CallRow(cells, [Text(_NOTE_BY_ALERT.get(_format_alert(record), ""), UNSETTLED_STYLE)])

    return render_columns(("CALL", "TOOL", "OUTCOME"), ("STARTED (UTC)",), map(build_row, records))


def _warn_if_rebuilding(partition: TablePartition) -> None:
    if partition.checkpoint is None and partition.has_calls:
        notify(
            f"the table of partition {partition.partition_id} has no checkpoint: a processor may be writing it, "
            "and calls may be missing"
        )


def _describe_position(partition: TablePartition) -> str:
    if partition.checkpoint is not None:
        return f"{partition.partition_id}: {partition.checkpoint.seq}"
    if partition.has_calls:
        return f"{partition.partition_id}: being rebuilt"
    return f"{partition.partition_id}: nothing decided"


def format_totals(status_counts: Counter[StatusKey], positions: list[str]) -> list[str]:
    by_status = {status: sum(n for key, n in status_counts.items() if key.status is status) for status in STATUSES}
    unsettled = sum(n for key, n in status_counts.items() if key.unsettled)
    breakdown = ", ".join(f"{count:,} {status}" for status, count in by_status.items() if count)
    total_text = pluralize(status_counts.total(), "call")
    if breakdown:
        total_text += f": {breakdown}"
    return [f"{total_text}; {unsettled:,} unsettled", f"seq by partition: {', '.join(positions)}"]


def build_header() -> list[Cell]:
    return [
        Cell("P", _PARTITION_WIDTH, "bold", align_right=True),
        Cell("SEQ", _SEQ_WIDTH, "bold", align_right=True),
        Cell("CALL", _CALL_WIDTH, "bold", is_id=True),
        Cell("LIVE, STATUS", _STATUS_WIDTH, "bold"),  # the live epoch (current attempt number), then the status
        Cell("COMMITTED", _COMMITTED_WIDTH, "bold"),
        Cell("ALARM", _ALERT_WIDTH, "bold"),
        Cell("OUTCOME", STATE_WIDTH, "bold"),
        Cell("TOOL", style="bold"),
    ]


def build_call_row(call: LocatedCall, undos: UndoStates | None = None) -> list[Cell]:
    record = call.record
    outcome = get_outcome(record, undos)
    return [
        Cell(str(call.partition), _PARTITION_WIDTH, align_right=True),
        Cell(str(record.seq), _SEQ_WIDTH, align_right=True),
        Cell(printable(record.call_id), _CALL_WIDTH, is_id=True),
        Cell(f"{record.live_epoch:>2} {record.status}", _STATUS_WIDTH, STATUS_STYLES.get(record.status, "")),
        Cell(_format_commit(record), _COMMITTED_WIDTH),
        Cell(_format_alert(record), _ALERT_WIDTH, UNSETTLED_STYLE),
        Cell(outcome, STATE_WIDTH, STATE_STYLES[outcome]),
        Cell(truncate(record.tool, MAX_LINE_WIDTH)),
    ]


def _format_commit(record: CallRecord) -> str:
    if record.committed_epoch is None:
        return "-"
    return f"{record.committed_epoch:>2} {record.committed_by} {record.committed_outcome}"


def _format_alert(record: CallRecord) -> str:
    """Return why an unwanted side effect may remain, or "". `_NOTE_BY_ALERT` explains the words."""
    if record.unsettled:
        return "UNSETTLED"
    if record.status is Status.ESCALATED:
        return "ESCALATED"
    if record.may_stand:
        return "REPORTED"
    # A flagged effect cannot be undone, because rules version 1 dropped the call's arguments.
    return "FLAGGED" if record.has_flagged_effect else ""


def print_call(printer: LinePrinter, call: LocatedCall, undos: UndoStates) -> None:
    outcome = get_outcome(call.record, undos)
    printer.print_row(_build_field_row("outcome", outcome, STATE_STYLES[outcome]))
    printer.print_row(_build_field_row("partition", str(call.partition)))
    for name, value in to_json(call.record).items():
        text = format_body_size(getattr(call.record, name)) if name in _BODY_FIELDS else _format_value(name, value)
        printer.print_row(_build_field_row(name, text, _get_field_style(name, call.record)))


def _build_field_row(name: str, text: str, style: str = "") -> list[Cell]:
    return [Cell(name, _LABEL_WIDTH, "bold"), Cell(text, style=style)]


def _get_field_style(name: str, record: CallRecord) -> str:
    if name == "status":
        return STATUS_STYLES.get(record.status, "")
    if name == "unsettled" and record.unsettled:
        return UNSETTLED_STYLE
    return ""


def _format_value(name: str, value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if name.endswith(("at_ms", "since_ms")):
        return f"{value} ({format_utc_time(value)})"
    if name == "remembered_orphans":
        return ", ".join(f"{orphan['outcome']} {orphan['execution_digest']}" for orphan in value) or "none"
    return "(empty)" if value == "" else printable(str(value))
