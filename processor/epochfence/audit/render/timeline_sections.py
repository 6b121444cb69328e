"""The sections and rows of a timeline. The terminal, the page and the Mermaid diagram all show these."""

from typing import NamedTuple

from epochfence.audit.render.decision_sentences import sentence
from epochfence.audit.render.report_sections import from_to
from epochfence.audit.report import verdict_and_reason
from epochfence.audit.time_ranges import ALL_TIME
from epochfence.audit.timeline import Moment, Timeline
from epochfence.protocol.vocabulary import Verdict


class MomentRow(NamedTuple):
    """An event and its decision in words. `moment` has the sender, its remark and the records."""

    moment: Moment
    passed_ms: int
    """Since the first event."""
    event: str
    """Its type and outcome, and its token if it has one."""
    verdict: str
    """The verdict of the decision, with its reason."""
    sentence: str
    is_rejected: bool


def moment_rows(timeline: Timeline) -> list[MomentRow]:
    """A row for each moment, in order."""
    begun_ms = timeline.moments[0].decision.input.timestamp_ms
    return [_row(moment, begun_ms) for moment in timeline.moments]


def _row(moment: Moment, begun_ms: int) -> MomentRow:
    decision = moment.decision
    return MomentRow(
        moment,
        passed_ms=decision.input.timestamp_ms - begun_ms,
        event=moment.said if moment.token == "none" else f"{moment.said} under {moment.token}",
        verdict=verdict_and_reason(decision.verdict, decision.reason),
        sentence=sentence(decision),
        is_rejected=decision.verdict is Verdict.REJECT,
    )


def shown_range(timeline: Timeline) -> str | None:
    """The range of a timeline in a few words, or None if it has all times."""
    if timeline.within == ALL_TIME:
        return None
    return f"only what was decided from {from_to(timeline.within)}"
