"""Layout-independent tables, metrics and fields for audit output.

The terminal printers (`cli/_print_*.py`) and the HTML templates both render these types, so they show the same content.
Strings may come from clients, so every renderer must escape them. JSON output uses each result's `to_json` instead.
"""

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

from epochfence.audit.report import ReportedCallId
from epochfence.audit.time_ranges import format_timestamp
from epochfence.stories.bodies import get_call_arguments, get_call_result
from epochfence.stories.causes import cause_key
from epochfence.stories.sentences import format_labels
from epochfence.stories.states import State
from epochfence.stories.story import Story

OVERDUE_ADVICE = "Start the agent that has the tool, and check that its backend answers. It then goes on by itself."


class CellKind(StrEnum):
    """A column's content type. The values are CSS classes."""

    TEXT = ""
    NUMBER = "number"
    TIME = "nowrap"


class Column(NamedTuple):
    """A column of a `CallList`. Terminal output omits columns with `is_wide`."""

    name: str
    kind: CellKind = CellKind.NUMBER
    is_wide: bool = False


class CallRow(NamedTuple):
    call: ReportedCallId
    cells: Sequence[str]


class CallList(NamedTuple):
    """A table with the first rows of `total` calls. `hide_if_empty` applies only to HTML."""

    title: str
    caption: str
    columns: Sequence[Column]
    rows: Sequence[CallRow]
    total: int
    hide_if_empty: bool = False


class Metric(NamedTuple):
    """A key metric of a report. With a `tile_label`, it also gets a tile at the top of the HTML page."""

    name: str
    number: int
    meaning: str
    is_alert: bool = False
    tile_label: str | None = None


class CountTable(NamedTuple):
    """A table of (label, count) rows. `name` is the header of the label column."""

    title: str
    name: str
    rows: Sequence[tuple[str, int]]
    caption: str = ""


class FieldKind(StrEnum):
    """The content type of a `SummaryField`. CALL and CONVERSATION also name the console pages that they link to."""

    TEXT = "text"
    BODY = "body"
    CALL = "call"
    CONVERSATION = "conversation"


class SummaryField(NamedTuple):
    """A labelled detail of a call's summary. `value` is JSON data for a BODY, and otherwise a string."""

    name: str
    value: Any
    kind: FieldKind = FieldKind.TEXT


def iter_summary_fields(summary: Story, *, detailed: bool = False, conversation: bool = True) -> Iterator[SummaryField]:
    """Yield the non-empty details of a call's summary. `detailed` adds those shown only in a single-call view."""
    if detailed and summary.tool:
        yield SummaryField("tool", summary.tool)
    if summary.tenant:
        yield SummaryField("tenant", summary.tenant)
    if conversation and summary.conversation:
        yield SummaryField("conversation", summary.conversation, FieldKind.CONVERSATION)
    related = {"inside": summary.outer, "undo": summary.undo_call_id, "successor": summary.successor}
    yield from (SummaryField(name, call_id, FieldKind.CALL) for name, call_id in related.items() if call_id)
    if detailed and summary.undoes:
        yield SummaryField("undoes", summary.undoes, FieldKind.CALL)
    if labels := format_labels(summary):
        yield SummaryField("labels", labels)
    if summary.arguments:
        yield SummaryField("arguments", get_call_arguments(summary), FieldKind.BODY)
    if summary.answer:
        yield SummaryField("answer", get_call_result(summary), FieldKind.BODY)
    if detailed and summary.idempotency_key:
        yield SummaryField("key", summary.idempotency_key)
    if uuid := summary.uuid:
        yield SummaryField("uuid", uuid)
    if summary.state.is_open:
        yield from _iter_open_call_fields(summary)


def _iter_open_call_fields(summary: Story) -> Iterator[SummaryField]:
    if summary.state is State.NEEDS_A_PERSON:
        yield SummaryField("cause", cause_key(summary))
    if summary.due_at_ms is not None:
        yield SummaryField("overdue", f"since {format_timestamp(summary.due_at_ms)}. {OVERDUE_ADVICE}")
    if summary.undo_failed_at_ms is not None:
        yield SummaryField("last undo", f"failed {format_timestamp(summary.undo_failed_at_ms)}")
