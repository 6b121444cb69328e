"""Encode the reason for an event in its id, as `CODE/NONCE DETAIL`.

Example: `error: TimeoutError/<32 hex digits> read timed out`. Programs match CODE against `ReasonCode`, and DETAIL is
mostly free text for people. Slashes in DETAIL are escaped, so CODE is always the text before the last slash.

The id is used because each decision repeats it. The payload cannot be used: for a result with an unknown outcome, it is
passed to the undo as evidence.
"""

import re
from enum import StrEnum
from typing import NamedTuple

from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import KEPT_EXECUTION_ID as KEPT_EXECUTION_ID
from epochfence.protocol.vocabulary import Reason
from epochfence.text.formatting import ellipsize, printable

MAX_DETAIL_CHARS = 500
MAX_START_WINDOW_MS = 2_000
"""The longest window that the code `run within N ms` states. See clients/start_election.py."""


class ReasonCode(StrEnum):
    """The codes that readers act on. Others, such as `error: TimeoutError`, are only displayed."""

    KEPT = "kept"
    """Compensation OK: an operator chose to keep the effect."""
    KEPT_BY_FENCE = "kept by the fence"
    """Compensation OK: a `Fence` accepted a late success instead of undoing it."""
    OPERATOR_EPOCH = "keeping"
    """Timeout: starts an epoch for an operator's OK, without a dispatch. Older rules add one, to be ignored."""
    FORCED = "forced"
    """Timeout: an operator retries an undo, and lets it overwrite an edit that was made outside the fence."""
    FINISHED = "finished"
    """Result SUCCESS: resolves a call whose outcome was in doubt. DETAIL is a `ResultSource` value."""
    REPORTED = "reported"
    """Result SUCCESS: somebody who knows says that the call happened. DETAIL names them."""
    LATE_RESULT = "late answer"
    """Timeout: a `Fence` resumes an escalated call because its result has arrived."""
    UNDONE_BY_HAND = "undone by hand"
    """Compensation OK: an operator removed the effect."""
    NO_UNDO = "no undo"
    """Compensation FAILED: the tool has no undo. DETAIL may say until when its request can land."""
    REFUSED = "refused"
    """Compensation FAILED: a retry cannot help. DETAIL repeats the payload."""
    NESTED_NO_UNDO = "refused: inner no undo"
    """Compensation FAILED: the only remaining effect belongs to a nested call that has no undo."""
    STATE_CHANGED = "refused: state changed"
    """Compensation FAILED: like REFUSED, because the undo might overwrite an edit. FORCED overrides that."""
    NOT_UNDONE = "not undone"
    """Compensation FAILED for any other reason. DETAIL repeats the payload."""
    EFFECT_UNKNOWN = "effect unknown"
    """Compensation OK, sent as a keep: the tool has answered with an error, and nobody checks for its effect."""
    RESULT_TOO_LARGE = "size"
    """Outcome UNKNOWN: sent instead of a result that is too large for the log."""


ERROR_PREFIX = "error: "
"""Starts the code for a raised exception. The exception's class name follows."""

_RESENT_SUFFIX = ", resent after its lookup found nothing"
_RECOVERED_PREFIX = f"{ReasonCode.FINISHED}/"
_EVENT_ID_PATTERN = re.compile(r"([a-z ]{1,40}(?:: [^/]{1,200})?)/[0-9a-f]{32}(?: ([^/]*))?")
_SAFE_CODE_PATTERN = re.compile(r"[a-z ]{1,40}(?:: [\w.,: ]{1,200})?")


class EventReason(NamedTuple):
    code: str = ""
    detail: str = ""


def build_event_id(code: str, nonce: str, detail: str = "") -> str:
    """Build an event id. `nonce` must be 32 hex digits. A long `detail` is truncated."""
    if not code:
        return nonce
    if not detail:
        return f"{code}/{nonce}"
    return f"{code}/{nonce} {sanitize_detail(detail).replace('%', '%25').replace('/', '%2F')}"


def parse_event_reason(event_id: str) -> EventReason:
    """Parse an event id. Return an empty reason if the id has another format."""
    match = _EVENT_ID_PATTERN.fullmatch(event_id)
    if match is None:
        return EventReason()
    detail = (match[2] or "").replace("%2F", "/").replace("%25", "%")
    return EventReason(match[1], sanitize_detail(detail))


def strip_detail(event_id: str) -> str:
    """Remove DETAIL, which may quote an error message or an operator's note."""
    match = _EVENT_ID_PATTERN.fullmatch(event_id) if " " in event_id else None  # a space precedes DETAIL
    if match is None or match[2] is None:
        return event_id
    return event_id[: match.start(2) - 1]


def parse_safe_reason_code(event_id: str) -> str | None:
    """Return CODE if it is safe to show to a model (only words and basic punctuation), otherwise None."""
    match = _SAFE_CODE_PATTERN.fullmatch(event_id.rpartition("/")[0])
    return None if match is None else match[0]


def sanitize_detail(text: str) -> str:
    """Collapse the text to one printable line of at most MAX_DETAIL_CHARS."""
    line = printable(" ".join(text[: 8 * MAX_DETAIL_CHARS].split()))  # the slice bounds the work on a huge text
    return ellipsize(line, MAX_DETAIL_CHARS, count_ellipsis=True)


class ResultSource(StrEnum):
    """Where the result of an in-doubt call came from: the original request, a retry, or the user's lookup function."""

    LATE_ANSWER = "late answer"
    ANOTHER_TRY = "another try"
    LOOKUP = "lookup"
    REPORT = "report"
    """Only for readers. Its event has the code REPORTED, because no replica has to act on it."""


def format_recovered_reason(result_source: ResultSource, *, is_resent: bool = False) -> str:
    """Return CODE and DETAIL for a recovered result, on two lines, from which clients/round_trip.py builds the id."""
    return f"{ReasonCode.FINISHED}\n{result_source}{_RESENT_SUFFIX if is_resent else ''}"


def parse_result_source(success_decision: Decision) -> ResultSource | None:
    """Return how the result was recovered, or None if it arrived on time or its source is not a known one."""
    if not success_decision.input.event_id.startswith(_RECOVERED_PREFIX):
        return None
    detail = parse_event_reason(success_decision.input.event_id).detail.removesuffix(_RESENT_SUFFIX)
    return next((result_source for result_source in ResultSource if result_source == detail), None)


def is_resent(success_decision: Decision) -> bool:
    """Whether the request was resent after an empty lookup. If that read stale data, the effect now exists twice."""
    return success_decision.input.event_id.endswith(_RESENT_SUFFIX)


def keeps_effect(ok_decision: Decision) -> bool:
    """Return whether the OK keeps the effect. It does not if an undo had already reported OK."""
    return ok_decision.execution_id == KEPT_EXECUTION_ID and ok_decision.reason is Reason.NONE
