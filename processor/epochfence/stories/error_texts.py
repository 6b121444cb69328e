"""Formats the error of a tool or an undo as one line for operators, such as `ConnectionError: refused`."""

from epochfence.protocol.conventions import reason_codes
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.decisions import Decision

NOT_STARTED = "it did not start"


def describe_error(decision: Decision) -> str | None:
    """Format the error that the sender encoded in the event id."""
    reason_code, detail = reason_codes.parse_event_reason(decision.input.event_id)
    if reason_code == ReasonCode.RESULT_TOO_LARGE:
        return "its answer is too large for the log"
    if reason_code == ReasonCode.NOT_UNDONE:  # the detail is the whole message
        return detail or None
    kind = reason_code.removeprefix(reason_codes.ERROR_PREFIX)
    if reason_code == ReasonCode.NESTED_NO_UNDO:  # a nested call has no undo, so the parent's undo cannot proceed
        kind = ReasonCode.REFUSED
    return ": ".join(filter(None, (reason_codes.sanitize_detail(kind), detail))) or None


def describe_definite_failure(payload: bytes | None) -> str | None:
    """Format the payload in which a sender explains why its attempt had no effect."""
    if not payload:
        return None
    reason = parse_no_effect_reason(payload)
    if reason.kind is NoEffectKind.NOT_STARTED:
        return NOT_STARTED
    if reason.kind is NoEffectKind.INPUT_REQUIRED:
        return "it asked a question first"
    if reason.kind is NoEffectKind.DUPLICATE:
        return reason_codes.sanitize_detail(f"it got the answer of {reason.text}")
    return reason_codes.sanitize_detail(reason.text)
