"""Renders a call's timeline as a Mermaid sequence diagram (https://mermaid.js.org/syntax/sequenceDiagram.html).

Each moment (an event and its decision) becomes an arrow from its sender to the processor, and a note with
the verdict. If the decision dispatches a tool or a compensation, a second arrow goes to the client that runs it.
"""

from collections.abc import Iterator

from epochfence.audit.render.messages import escape_mermaid, truncate
from epochfence.audit.render.timeline_sections import MomentRow, build_moment_rows
from epochfence.audit.timeline import Moment, Speaker, Timeline
from epochfence.protocol.vocabulary import Action

_PROCESSOR = "processor"
_MAX_NAME_CHARS = 40
_RECEIVER_BY_ACTION = {Action.CALL: Speaker.GATEWAY, Action.COMPENSATE: Speaker.COMPENSATOR}


def render_mermaid(timeline: Timeline) -> str:
    """Return the diagram's source. Client-supplied text is escaped, and arguments and payloads are omitted."""
    return "\n".join(_render_lines(timeline)) + "\n"


def _render_lines(timeline: Timeline) -> Iterator[str]:
    yield "sequenceDiagram"
    yield f"    %% call {escape_mermaid(truncate(timeline.call_id, _MAX_NAME_CHARS))}, partition {timeline.partition}"
    yield f"    participant {_PROCESSOR}"
    for role in list_participants(timeline):
        yield f"    participant {role}"
    if timeline.lacks is not None:
        yield f"    Note over {_PROCESSOR}: In part: {escape_mermaid(timeline.lacks)}"
    for row in build_moment_rows(timeline):
        yield from _render_moment(row)


def list_participants(timeline: Timeline) -> list[Speaker]:
    """Return the roles that sent or received a message, in a fixed order."""
    active = {moment.speaker for moment in timeline.moments}
    active |= {get_dispatch_receiver(moment) for moment in timeline.moments if moment.decision.dispatch is not None}
    return [role for role in Speaker if role in active]


def get_dispatch_receiver(moment: Moment) -> Speaker:
    assert moment.decision.dispatch is not None
    return _RECEIVER_BY_ACTION.get(moment.decision.dispatch.action, Speaker.UNKNOWN)


def _render_moment(row: MomentRow) -> Iterator[str]:
    moment = row.moment
    decision = moment.decision
    source = "" if moment.source is None else f" by {escape_mermaid(truncate(moment.source, _MAX_NAME_CHARS))}"
    arrow = "-x" if row.is_rejected else "->>"
    yield f"    {moment.speaker}{arrow}{_PROCESSOR}: {escape_mermaid(row.event)}{source}"
    yield f"    Note over {_PROCESSOR}: seq {decision.seq} {row.verdict}<br/>{escape_mermaid(row.sentence)}"
    if decision.dispatch is not None:
        tool = escape_mermaid(truncate(decision.dispatch.tool, _MAX_NAME_CHARS))
        label = f"{decision.dispatch.action} in epoch {decision.dispatch.epoch}"
        yield f"    {_PROCESSOR}->>{get_dispatch_receiver(moment)}: {label}, {tool}"
