"""Formats a call's timeline as rows of text, shared by the terminal, HTML and Mermaid renderers."""

from typing import NamedTuple

from epochfence.audit.render.decision_sentences import sentence
from epochfence.audit.render.report_sections import from_to
from epochfence.audit.report import verdict_and_reason
from epochfence.audit.time_ranges import ALL_TIME
from epochfence.audit.timeline import Moment, Timeline
from epochfence.protocol.vocabulary import Verdict


class MomentRow(NamedTuple):
    """The display text for a `Moment`: one event and the processor's decision on it."""

    moment: Moment
    passed_ms: int
    """Time elapsed since the timeline's first event."""
    event: str
    """The type, outcome and fence token, such as `RESULT SUCCESS under (1042, 1)`."""
    verdict: str
    """The verdict and reason, such as `REJECT STALE_EPOCH`."""
    sentence: str
    is_rejected: bool


def moment_rows(timeline: Timeline) -> list[MomentRow]:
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
    if timeline.within == ALL_TIME:
        return None
    return f"only what was decided from {from_to(timeline.within)}"
