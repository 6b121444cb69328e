"""Terminal rendering for `epochfence audit timeline`.

A `Timeline` is a call's history, in which each *moment* pairs an event with the processor's decision on it. The content
comes from `audit/render/timeline_sections.py`, which also feeds the HTML page.
"""

import sys
from collections.abc import Iterator
from dataclasses import replace

from rich.cells import cell_len
from rich.text import Text

from epochfence.audit.render.messages import format_dispatch
from epochfence.audit.render.timeline_sections import MomentRow, build_moment_rows, describe_timeline_range
from epochfence.audit.timeline import Timeline
from epochfence.cli._line_printer import format_utc_time, get_output_width, truncate
from epochfence.cli._print_summaries import render_fields, render_suggested_commands
from epochfence.cli._styles import STATE_STYLES, STATUS_STYLES, UNSETTLED_STYLE, VERDICT_STYLES
from epochfence.protocol.vocabulary import Status
from epochfence.text.printable import printable

_LABEL_WIDTH = 12
_MAX_SENDER_WIDTH = 48
_MAX_KEY_WIDTH = 1_000
"""Generous because users copy idempotency keys and tool names. Generated keys are always shorter."""


def render_timeline(timeline: Timeline) -> Iterator[Text]:
    """Yield the call's summary, then one block per event. Untrusted text is escaped and truncated."""
    summary = timeline.story
    if summary is not None:
        yield Text(summary.sentence, "bold")
        yield Text(f"  {'outcome':<13}").append(summary.headline, STATE_STYLES[summary.state])
        yield from (*render_fields(summary, detailed=True), *render_suggested_commands(summary), Text(""))
    latest = timeline.standing
    status_text = "no record" if latest is None else f"{latest.status} in epoch {latest.live_epoch}"
    unsettled = ", unsettled" if latest is not None and latest.unsettled else ""  # a late effect awaits its undo
    # Users copy the id, so never truncate it.
    call_label = f"call {printable(timeline.call_id)}"
    details = f"partition {timeline.partition}: {len(timeline.moments)} decisions, {status_text}{unsettled}"
    fits_one_line = cell_len(call_label) + len(", ") + cell_len(details) <= get_output_width()
    yield from map(Text, [f"{call_label}, {details}"] if fits_one_line else [call_label, details])
    for limitation in filter(None, (describe_timeline_range(timeline), timeline.lacks)):
        yield Text(f"in part: {limitation}")
    for row in build_moment_rows(timeline):
        yield from _render_event(row)


def _render_event(row: MomentRow) -> Iterator[Text]:
    event = row.moment
    decision = row.moment.decision
    yield Text("")
    yield Text(f"seq {decision.seq}  {format_utc_time(decision.input.timestamp_ms)}  {row.elapsed_ms:+,} ms", "bold")
    missing_text = "" if event.lost is None else f"; its record is not shown: {event.lost}"
    yield from _render_field("said", f"{event.said} {_describe_sender(row)}{missing_text}")
    if event.remark:
        yield from _render_field("remark", event.remark)
    yield from _render_field("decided", f"{row.verdict}. {row.sentence}", VERDICT_STYLES.get(decision.verdict, ""))
    if decision.dispatch is not None:
        dispatch = decision.dispatch
        truncated = replace(
            dispatch,
            tool=truncate(dispatch.tool, _MAX_KEY_WIDTH),
            idempotency_key=truncate(dispatch.idempotency_key, _MAX_KEY_WIDTH),
            runner=None if dispatch.runner is None else truncate(dispatch.runner, _MAX_SENDER_WIDTH),
        )
        yield from _render_field("released", format_dispatch(truncated))
    if decision.status is not None:
        suffix = ", unsettled" if decision.unsettled else ""
        style = UNSETTLED_STYLE if decision.unsettled else STATUS_STYLES.get(Status(decision.status), "")
        yield from _render_field("then", f"{decision.status}, epoch {decision.live_epoch} live{suffix}", style)


def _describe_sender(row: MomentRow) -> str:
    event = row.moment
    source = truncate(event.source or "", _MAX_SENDER_WIDTH)
    if not sys.stdout.isatty():  # scripts may parse this form
        return f"by the {event.speaker}{source and f', calls itself {source}'}, token {event.token}"
    # The quotes set the self-reported name apart from our own text.
    sender = f"from {source!r}" if source else f"from the {event.speaker}"
    return sender if event.token == "none" else f"{sender}, token {event.token}"


def _render_field(name: str, text: str, style: str = "") -> Iterator[Text]:
    for index, line in enumerate(_wrap_words(printable(text), get_output_width() - _LABEL_WIDTH)):
        label = f"  {name}" if index == 0 else ""
        yield Text(label.ljust(_LABEL_WIDTH)).append(line, style)


def _wrap_words(text: str, width: int) -> Iterator[str]:
    line = ""
    for word in text.split(" "):
        if line and cell_len(line) + 1 + cell_len(word) > width:
            yield line
            line = word
        else:
            line = f"{line} {word}" if line else word
    yield line
