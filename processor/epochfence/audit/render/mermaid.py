"""Renders a call's timeline as a Mermaid sequence diagram (https://mermaid.js.org/syntax/sequenceDiagram.html).

Each `Moment` (an event and its decision) becomes an arrow from its sender (`Speaker`) to the processor, and a note with
the verdict. If the decision dispatches a tool or a compensation, a second arrow goes to the client that runs it.
"""

from collections.abc import Iterator

from epochfence.audit.render.decision_sentences import mermaid, shortened
from epochfence.audit.render.timeline_sections import MomentRow, moment_rows
from epochfence.audit.timeline import Moment, Speaker, Timeline
from epochfence.protocol.vocabulary import Action

_PROCESSOR = "processor"
_NAME_CHARACTERS = 40
_RECEIVERS = {Action.CALL: Speaker.GATEWAY, Action.COMPENSATE: Speaker.COMPENSATOR}


def mermaid_diagram(timeline: Timeline) -> str:
    """Return the diagram's source. Client-supplied text is escaped, and arguments and payloads are omitted."""
    return "\n".join(_lines(timeline)) + "\n"


def _lines(timeline: Timeline) -> Iterator[str]:
    yield "sequenceDiagram"
    yield f"    %% call {mermaid(shortened(timeline.call_id, _NAME_CHARACTERS))}, partition {timeline.partition}"
    yield f"    participant {_PROCESSOR}"
    for speaker in lanes(timeline):
        yield f"    participant {speaker}"
    if timeline.lacks is not None:
        yield f"    Note over {_PROCESSOR}: In part: {mermaid(timeline.lacks)}"
    for row in moment_rows(timeline):
        yield from _moment(row)


def lanes(timeline: Timeline) -> list[Speaker]:
    """Return the roles that sent or received a message, in a fixed order."""
    there = {moment.speaker for moment in timeline.moments}
    there |= {receiver(moment) for moment in timeline.moments if moment.decision.dispatch is not None}
    return [speaker for speaker in Speaker if speaker in there]


def receiver(moment: Moment) -> Speaker:
    assert moment.decision.dispatch is not None
    return _RECEIVERS.get(moment.decision.dispatch.action, Speaker.UNKNOWN)


def _moment(row: MomentRow) -> Iterator[str]:
    moment = row.moment
    decision = row.moment.decision
    source = ""
    if moment.source is not None:
        source = f" by {mermaid(shortened(moment.source, _NAME_CHARACTERS))}"
    arrow = "-x" if row.is_rejected else "->>"
    yield f"    {moment.speaker}{arrow}{_PROCESSOR}: {mermaid(row.event)}{source}"
    yield f"    Note over {_PROCESSOR}: seq {decision.seq} {row.verdict}<br/>{mermaid(row.sentence)}"
    if decision.dispatch is not None:
        tool = mermaid(shortened(decision.dispatch.tool, _NAME_CHARACTERS))
        sent = f"{decision.dispatch.action} in epoch {decision.dispatch.epoch}"
        yield f"    {_PROCESSOR}->>{receiver(moment)}: {sent}, {tool}"
