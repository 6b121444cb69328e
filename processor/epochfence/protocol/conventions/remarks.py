"""A reason or an error that travels in the id of an event: `WHY/CHANCE DETAIL`.

A decision repeats the id of its event, so every reader of decisions sees the remark. The payload cannot carry it,
because the payload of a tool's unknown outcome is evidence for the undo. DETAIL has no slash, so a reader that takes
the text before the last slash gets WHY alone.

Programs compare WHY with the members of `Why`. DETAIL is for users.
"""

import re
from enum import StrEnum
from typing import NamedTuple

from epochfence.text.printable import printable

DETAIL_CHARACTERS = 500


class Why(StrEnum):
    """The reasons that readers act on. Any other WHY is only shown, such as `error: TimeoutError`."""

    KEPT = "kept"
    """Marks an OK by which an operator says that the effect stays."""
    KEPT_BY_THE_FENCE = "kept by the fence"
    """Marks an OK by which a fence keeps the late success of a call that it finishes."""
    KEEPING = "keeping"
    """Marks the Timeout that raises an epoch for an operator's OK. A compensator ignores its dispatch."""
    FINISHED = "finished"
    """Marks a SUCCESS that ends a doubt. DETAIL is a `finishing.FinishedBy`."""
    LATE_ANSWER = "late answer"
    """Marks the Timeout by which a fence takes up an escalated call, because its answer has come."""
    BY_HAND = "undone by hand"
    """Marks an OK by which an operator says that the effect is gone."""
    NO_UNDO = "no undo"
    """Marks a failed compensation whose tool has no undo."""
    REFUSED = "refused"
    """Marks a failed compensation that another try cannot help. DETAIL is its payload."""
    INNER_NO_UNDO = "refused: inner no undo"
    """Marks a refused compensation whose last effect belongs to an inner call without an undo."""
    NOT_UNDONE = "not undone"
    """Marks any other failed compensation. DETAIL is its payload."""
    SIZE = "size"
    """Marks an unknown outcome that stands for an answer which is too large for the log."""


ERROR = "error: "
"""Begins the WHY of a function that has raised. The name of the error's class follows."""

_REMARK = re.compile(r"([a-z ]{1,40}(?:: [^/]{1,200})?)/[0-9a-f]{32}(?: ([^/]*))?")
_PLAIN_WHY = re.compile(r"[a-z ]{1,40}(?:: [\w.,: ]{1,200})?")


class Remark(NamedTuple):
    """A reason in a few words, and a sender's text about it. Each may be empty."""

    why: str = ""
    detail: str = ""


def event_id(why: str, chance: str, detail: str = "") -> str:
    """The id of an event with this remark. `chance`: 32 hexadecimal digits. A long detail is cut."""
    if not why:
        return chance
    if not detail:
        return f"{why}/{chance}"
    return f"{why}/{chance} {bounded(detail).replace('%', '%25').replace('/', '%2F')}"


def remark_of(an_id: str) -> Remark:
    """The remark in the id of an event. It is empty if the id has another form."""
    match = _REMARK.fullmatch(an_id)
    if match is None:
        return Remark()
    detail = (match[2] or "").replace("%2F", "/").replace("%25", "%")
    return Remark(match[1], bounded(detail))


def without_detail(an_id: str) -> str:
    """The id of an event without the DETAIL of its remark, which may quote an error or an operator's note."""
    match = _REMARK.fullmatch(an_id)
    if match is None or match[2] is None:
        return an_id
    return an_id[: match.start(2) - 1]


def plain_why(an_id: str) -> str | None:
    """The WHY in the id of an event, if it has only plain words. A model may read it, so other texts give None."""
    match = _PLAIN_WHY.fullmatch(an_id.rpartition("/")[0])
    return None if match is None else match[0]


def bounded(text: str) -> str:
    """The text on one line, printable, and cut to DETAIL_CHARACTERS."""
    line = printable(" ".join(text[: 8 * DETAIL_CHARACTERS].split()))
    return line if len(line) <= DETAIL_CHARACTERS else line[: DETAIL_CHARACTERS - 1] + "…"
