"""Formats a call's timeline as rows of text, shared by the terminal, HTML and Mermaid renderers."""

from typing import NamedTuple

from epochfence.audit.render.messages import explain_decision
from epochfence.audit.render.report_sections import format_time_range
from epochfence.audit.report import format_verdict
from epochfence.audit.time_ranges import ALL_TIME
from epochfence.audit.timeline import Moment, Timeline
from epochfence.protocol.vocabulary import Verdict


class MomentRow(NamedTuple):
    """The display text for a `Moment`: one event and the processor's decision on it."""

    moment: Moment
    elapsed_ms: int
    """Time elapsed since the timeline's first event."""
    event: str
    """The type, outcome and fence token, such as `RESULT SUCCESS under (1042, 1)`."""
    verdict: str
    """The verdict and reason, such as `REJECT STALE_EPOCH`."""
    sentence: str
    is_rejected: bool


def build_moment_rows(timeline: Timeline) -> list[MomentRow]:
    start_ms = timeline.moments[0].decision.input.timestamp_ms
    return [
        MomentRow(
            moment,
            elapsed_ms=moment.decision.input.timestamp_ms - start_ms,
            event=moment.said if moment.token == "none" else f"{moment.said} under {moment.token}",
            verdict=format_verdict(moment.decision.verdict, moment.decision.reason),
            sentence=explain_decision(moment.decision),
            is_rejected=moment.decision.verdict is Verdict.REJECT,
        )
        for moment in timeline.moments
    ]


def describe_timeline_range(timeline: Timeline) -> str | None:
    if timeline.within == ALL_TIME:
        return None
    return f"only what was decided from {format_time_range(timeline.within)}"
