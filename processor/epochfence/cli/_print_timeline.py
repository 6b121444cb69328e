"""Print a call's history for `epochfence audit timeline`: a summary, then one block per event.

A block shows what a sender said, what the processor decided, any work that this released to a tool or an undo, and the
call's status then. For a timeout, abridged:

    seq 2  <time>  +5,000 ms
      said      TIMEOUT ... from the watchdog
      decided   <verdict>. <explanation>
      released  <the undo that may now start>
      then      COMPENSATING, epoch 2 live

The live epoch is the call's current fencing number. A call is unsettled while a late effect awaits its undo.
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
from epochfence.stories.story import Story
from epochfence.text.formatting import printable

_LABEL_WIDTH = 12
_MAX_SENDER_WIDTH = 48
_MAX_KEY_WIDTH = 1_000
"""Generous because users copy idempotency keys and tool names. Generated keys are always shorter."""


def render_timeline(timeline: Timeline) -> Iterator[Text]:
    """Yield the call's summary, then one block per event. Untrusted text is escaped and truncated."""
    if timeline.story is not None:
        yield from _render_summary(timeline.story)
    yield from _render_heading(timeline)
    for row in build_moment_rows(timeline):
        yield from _render_event(row)


def _render_summary(summary: Story) -> Iterator[Text]:
    yield Text(summary.sentence, "bold")
    yield Text(f"  {'outcome':<13}").append(summary.headline, STATE_STYLES[summary.state])
    yield from (*render_fields(summary, detailed=True), *render_suggested_commands(summary), Text(""))


def _render_heading(timeline: Timeline) -> Iterator[Text]:
    latest_state = timeline.standing
    status_text = "no record" if latest_state is None else f"{latest_state.status} in epoch {latest_state.live_epoch}"
    unsettled = ", unsettled" if latest_state is not None and latest_state.unsettled else ""
    call_label = f"call {printable(timeline.call_id)}"  # never truncated, because users copy it
    details = f"partition {timeline.partition}: {len(timeline.moments)} decisions, {status_text}{unsettled}"
    fits_one_line = cell_len(call_label) + len(", ") + cell_len(details) <= get_output_width()
    yield from map(Text, [f"{call_label}, {details}"] if fits_one_line else [call_label, details])
    for why_incomplete in filter(None, (describe_timeline_range(timeline), timeline.lacks)):
        yield Text(f"in part: {why_incomplete}")


def _render_event(row: MomentRow) -> Iterator[Text]:
    event = row.moment
    decision = event.decision
    yield Text("")
    yield Text(f"seq {decision.seq}  {format_utc_time(decision.input.timestamp_ms)}  {row.elapsed_ms:+,} ms", "bold")
    missing_text = "" if event.lost is None else f"; its record is not shown: {event.lost}"
    yield from _render_field("said", f"{event.said} {_describe_sender(row)}{missing_text}")
    if event.remark:
        yield from _render_field("remark", event.remark)
    yield from _render_field("decided", f"{row.verdict}. {row.sentence}", VERDICT_STYLES.get(decision.verdict, ""))
    if (dispatch := decision.dispatch) is not None:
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
    role = event.speaker
    self_reported_name = truncate(event.source or "", _MAX_SENDER_WIDTH)
    if not sys.stdout.isatty():  # scripts may parse this form
        name_text = f", calls itself {self_reported_name}" if self_reported_name else ""
        return f"by the {role}{name_text}, token {event.token}"
    # The quotes set the untrusted name apart from our own text.
    sender = f"from {self_reported_name!r}" if self_reported_name else f"from the {role}"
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
