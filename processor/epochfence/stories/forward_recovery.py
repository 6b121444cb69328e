"""Tells an operator how the result of a timed-out call was recovered (forward recovery).

An email cannot be unsent. So if sending times out, the agent's runtime ("the fence" in these texts) recovers the result
by waiting longer, trying again or looking the email up. The wording depends on whether the caller was still waiting:

    caller waiting:  It was in doubt, and the fence finished it with another try.
    caller gone:     The fence kept it after 5 s, with another try.
"""

from epochfence.wire.event_ids import ResultSource

_TEXT_BY_SOURCE = {
    ResultSource.LATE_ANSWER: "its late answer",
    ResultSource.ANOTHER_TRY: "another try",
    ResultSource.LOOKUP: "the answer that its lookup found",
    ResultSource.REPORT: "a report that it happened",
}


def format_sentence(source: ResultSource, elapsed: str, *, was_resent: bool, was_caller_waiting: bool) -> str:
    """`elapsed` is a phrase such as " after 5 s", or empty."""
    if was_caller_waiting:
        return f"It was in doubt, and the fence finished it with {_describe_source(source, was_resent)}."
    return f"The fence kept it{elapsed}, with {_describe_source(source, was_resent)}."


def format_phrase(source: ResultSource, *, was_resent: bool, was_caller_waiting: bool) -> str:
    """Omits the time, so that a report can group similar calls under one phrase."""
    verb = "finished" if was_caller_waiting else "kept"
    return f"{verb} by the fence, with {_describe_source(source, was_resent)}"


def _describe_source(source: ResultSource, was_resent: bool) -> str:
    text = _TEXT_BY_SOURCE[source]
    return f"{text}, resent after its lookup found nothing" if was_resent else text
