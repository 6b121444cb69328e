"""Encode the reason for an event in its id, as `CODE/NONCE DETAIL`.

Example: `error: TimeoutError/<32 hex digits> read timed out`. Programs match CODE against `ReasonCode`, and DETAIL is
mostly free text for people. Slashes in DETAIL are escaped, so CODE is always the text before the last slash.

The id is used because each decision repeats it. The payload cannot be used: for a result with an unknown outcome, it is
passed to the undo as evidence.
"""

import re
from enum import StrEnum
from typing import NamedTuple

from epochfence.text.printable import printable

DETAIL_CHARACTERS = 500


class Why(StrEnum):
    """The codes that readers act on. Others, such as `error: TimeoutError`, are only displayed."""

    KEPT = "kept"
    """Compensation OK: an operator chose to keep the effect."""
    KEPT_BY_THE_FENCE = "kept by the fence"
    """Compensation OK: a `Fence` accepted a late success instead of undoing it."""
    KEEPING = "keeping"
    """Timeout: starts an epoch for an operator's OK. Compensators ignore its dispatch."""
    FINISHED = "finished"
    """Result SUCCESS: resolves a call whose outcome was in doubt. DETAIL is a `FinishedBy` value."""
    LATE_ANSWER = "late answer"
    """Timeout: a `Fence` resumes an escalated call because its result has arrived."""
    BY_HAND = "undone by hand"
    """Compensation OK: an operator removed the effect."""
    NO_UNDO = "no undo"
    """Compensation FAILED: the tool has no undo."""
    REFUSED = "refused"
    """Compensation FAILED: a retry cannot help. DETAIL repeats the payload."""
    INNER_NO_UNDO = "refused: inner no undo"
    """Compensation FAILED: the only remaining effect belongs to a nested call that has no undo."""
    NOT_UNDONE = "not undone"
    """Compensation FAILED for any other reason. DETAIL repeats the payload."""
    SIZE = "size"
    """Outcome UNKNOWN: sent instead of a result that is too large for the log."""


ERROR = "error: "
"""Starts the code for a raised exception. The exception's class name follows."""

_REMARK = re.compile(r"([a-z ]{1,40}(?:: [^/]{1,200})?)/[0-9a-f]{32}(?: ([^/]*))?")
_PLAIN_WHY = re.compile(r"[a-z ]{1,40}(?:: [\w.,: ]{1,200})?")


class Remark(NamedTuple):
    """The CODE and DETAIL of an event id. Either may be empty."""

    why: str = ""
    detail: str = ""


def event_id(why: str, chance: str, detail: str = "") -> str:
    """Build an event id. `nonce` must be 32 hex digits. A long `detail` is truncated."""
    if not why:
        return chance
    if not detail:
        return f"{why}/{chance}"
    return f"{why}/{chance} {bounded(detail).replace('%', '%25').replace('/', '%2F')}"


def remark_of(an_id: str) -> Remark:
    """Parse an event id. Return an empty reason if the id has another format."""
    match = _REMARK.fullmatch(an_id)
    if match is None:
        return Remark()
    detail = (match[2] or "").replace("%2F", "/").replace("%25", "%")
    return Remark(match[1], bounded(detail))


def without_detail(an_id: str) -> str:
    """Remove DETAIL, which may quote an error message or an operator's note."""
    match = _REMARK.fullmatch(an_id)
    if match is None or match[2] is None:
        return an_id
    return an_id[: match.start(2) - 1]


def plain_why(an_id: str) -> str | None:
    """Return CODE if it is safe to show to a model (only words and basic punctuation), otherwise None."""
    match = _PLAIN_WHY.fullmatch(an_id.rpartition("/")[0])
    return None if match is None else match[0]


def bounded(text: str) -> str:
    """Collapse the text to one printable line of at most MAX_DETAIL_CHARS."""
    line = printable(" ".join(text[: 8 * DETAIL_CHARACTERS].split()))
    return line if len(line) <= DETAIL_CHARACTERS else line[: DETAIL_CHARACTERS - 1] + "…"
