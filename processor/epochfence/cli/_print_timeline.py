"""Terminal rendering for `epochfence audit timeline`.

A `Timeline` is a call's history, in which each *moment* pairs an event with the processor's decision on it. The content
comes from `audit/render/timeline_sections.py`, which also feeds the HTML page.
"""

from collections.abc import Iterator
from dataclasses import replace

from rich.cells import cell_len
from rich.text import Text

from epochfence.audit.render.decision_sentences import format_dispatch
from epochfence.audit.render.timeline_sections import MomentRow, build_moment_rows, describe_timeline_range
from epochfence.audit.timeline import Timeline
from epochfence.cli._lines import STATE_STYLES, STATUS_STYLES, UNSETTLED_STYLE, cropped, moment, room
from epochfence.cli._print_stories import fact_lines, step_lines
from epochfence.cli.decisions import VERDICT_STYLES
from epochfence.protocol.vocabulary import Status
from epochfence.text.printable import printable

_LABEL = 12
_FOREIGN = 48
_TO_COPY = 1_000
"""Generous because users copy idempotency keys and tool names. Generated keys are always shorter."""


def timeline_lines(timeline: Timeline) -> Iterator[Text]:
    """Yield the call's summary, then one block per event. Untrusted text is escaped and truncated."""
    story = timeline.story
    if story is not None:
        yield Text(story.sentence, "bold")
        yield Text(f"  {'outcome':<13}").append(story.headline, STATE_STYLES[story.state])
        yield from (*fact_lines(story, whole=True), *step_lines(story), Text(""))
    last = timeline.standing
    stands = "no record" if last is None else f"{last.status} in epoch {last.live_epoch}"
    unsettled = ""
    if last is not None and last.unsettled:
        unsettled = ", unsettled"
    # Users copy the id, so never truncate it.
    call = f"call {printable(timeline.call_id)}"
    known = f"partition {timeline.partition}: {len(timeline.moments)} decisions, {stands}{unsettled}"
    fits = cell_len(call) + 2 + cell_len(known) <= room()
    yield from map(Text, [f"{call}, {known}"] if fits else [call, known])
    for part in filter(None, (describe_timeline_range(timeline), timeline.lacks)):
        yield Text(f"in part: {part}")
    for row in build_moment_rows(timeline):
        yield from _moment(row)


def _moment(row: MomentRow) -> Iterator[Text]:
    """Yield the lines for an event, its verdict, any dispatch, and the resulting status."""
    event = row.moment
    decision = row.moment.decision
    yield Text("")
    yield Text(f"seq {decision.seq}  {moment(decision.input.timestamp_ms)}  {row.passed_ms:+,} ms", "bold")
    source = ""
    if event.source:
        source = f", calls itself {cropped(event.source, _FOREIGN)}"
    lost = ""
    if event.lost is not None:
        lost = f"; its record is not shown: {event.lost}"
    yield from _field("said", f"{event.said} by the {event.speaker}{source}, token {event.token}{lost}")
    if event.remark:
        yield from _field("remark", event.remark)
    yield from _field("decided", f"{row.verdict}. {row.sentence}", VERDICT_STYLES.get(decision.verdict, ""))
    if decision.dispatch is not None:
        sent = decision.dispatch
        shown = replace(
            sent,
            tool=cropped(sent.tool, _TO_COPY),
            idempotency_key=cropped(sent.idempotency_key, _TO_COPY),
            runner=None if sent.runner is None else cropped(sent.runner, _FOREIGN),
        )
        yield from _field("released", format_dispatch(shown))
    if decision.status is not None:
        alarm = ", unsettled" if decision.unsettled else ""
        style = UNSETTLED_STYLE if decision.unsettled else STATUS_STYLES.get(Status(decision.status), "")
        yield from _field("then", f"{decision.status}, epoch {decision.live_epoch} live{alarm}", style)


def _field(name: str, text: str, style: str = "") -> Iterator[Text]:
    for number, line in enumerate(_wrapped(printable(text), room() - _LABEL)):
        label = f"  {name}" if number == 0 else ""
        yield Text(label.ljust(_LABEL)).append(line, style)


def _wrapped(text: str, width: int) -> Iterator[str]:
    line = ""
    for word in text.split(" "):
        if line and cell_len(line) + 1 + cell_len(word) > width:
            yield line
            line = word
        else:
            line = f"{line} {word}" if line else word
    yield line
