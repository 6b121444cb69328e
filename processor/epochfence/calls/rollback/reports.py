"""The report that a rollback returns, and the reasons why a call may not have been undone."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from typing import NamedTuple

from epochfence.stored.classes import unpickle_with_defaults

_SETTLING_SUFFIX = ", and will be undone once more in case its effect lands late"


class NotUndoneReason(Enum):
    """Why a call's effect may remain. Each value is a message template for `Blocker.detail`."""

    NO_UNDO = "no undo"
    HELD = "another call or transaction has got its answer by its key, and still holds it"
    """Another caller reused the result through a deduplication key, and relies on it."""
    HELD_BY_OPENER = "another call or conversation has made it, and still holds it"
    """The caller that is rolled back only reused the result. The original caller still relies on it."""
    PART_OF_KEYED_CALL = "its outer call {} has a key, and is taken back only as a whole"
    """It is nested in a call whose result others can still reuse. The detail is that parent's call_id."""
    KEPT_BY_OPERATOR = "a person has decided that its effect stays"
    TOOL_NOT_REGISTERED = "this fence does not have its tool"
    NO_PROCESS_HAS_TOOL = "this fence does not have its tool, and no other has begun the undo. It needs a person"
    EXPIRED = "the log has forgotten the call, or never knew it"
    HISTORY_GAP = "if it had calls before {}, the log has forgotten them"
    """The subject is a conversation. The detail is the time from which the report is complete."""
    UNDO_ID_IN_USE = "the log still has the undo of an expired call with the same id"
    TURN_WITHOUT_REPLY = (
        "its turn got no reply, and began before the turn that is kept. If that turn is removed too, undo the call"
    )
    STILL_FAILING = "its undo keeps failing. It is flagged for an operator, and is retried in the background"
    QUEUED = "its undo waits for that of a later call, and will run in the background"
    REFUSED = "{}"
    """The undo ran and reported that it cannot succeed. The detail is its message."""


class Blocker(NamedTuple):
    reason: NotUndoneReason
    detail: str = ""

    def __str__(self) -> str:
        return self.reason.value.format(self.detail)


class Undone(NamedTuple):
    """A call whose effect has been removed."""

    call_id: str
    tool: str

    def __str__(self) -> str:
        return f"{self.tool} ({self.call_id}) was undone"


class NotUndone(NamedTuple):
    """A call whose effect may remain, and the reason."""

    call_id: str
    tool: str
    reason: str

    def __str__(self) -> str:
        subject = f"{self.tool} ({self.call_id})" if self.tool else self.call_id
        return f"{subject} was not undone: {self.reason}"


@unpickle_with_defaults()
@dataclass
class RollbackReport:
    """The result of an undo or a rollback, newest call first. Calls that never had an effect are not listed."""

    undone: list[Undone] = field(default_factory=list)
    not_undone: list[NotUndone] = field(default_factory=list)
    complete_since: datetime | None = field(default=None, compare=False)
    """For a rollback: the time of the conversation's first known call, if earlier ones may have expired."""
    settling: list[Undone] = field(default_factory=list, compare=False, repr=False)
    """Those of `undone` whose effects may still land, as after a 202. Their undos run again once `settle` is over."""

    def add(self, one: Undone | NotUndone | None) -> None:
        """Add the result of a call."""
        if isinstance(one, NotUndone):
            self.not_undone.append(one)
        elif one is not None:
            self.undone.append(one)

    def add_gap(self, conversation: str, complete_since: datetime | None) -> None:
        """Record that the log may have forgotten calls before this time. They have no ids, so they share one entry."""
        self.complete_since = complete_since
        if complete_since is not None:
            reason = NotUndoneReason.HISTORY_GAP.value.format(_format_time(complete_since))
            self.not_undone.append(NotUndone(f"conversation {conversation}", "", reason))

    def __str__(self) -> str:
        settling = set(self.settling)
        undone = (f"{one}{_SETTLING_SUFFIX if one in settling else ''}" for one in self.undone)
        lines = [*map(str, self.not_undone), *undone] or ["No call had an effect to undo."]
        return "\n".join(lines)


def _format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M:%S} UTC"


def format_complete_since(complete_since: datetime) -> str:
    since = _format_time(complete_since)
    return f"This is complete from {since} on. If the conversation had earlier calls, the log has forgotten them."


class UndoResult(NamedTuple):
    """The outcome of rolling back one call. It was undone if `blocker` is None."""

    call_id: str
    tool: str
    blocker: Blocker | None = None
    is_settling: bool = False

    @property
    def is_failure(self) -> bool:
        """Whether the call should have been undone but was not. Still being in use is not a failure."""
        return self.blocker is not None and self.blocker.reason is not NotUndoneReason.HELD

    def to_report_entry(self) -> Undone | NotUndone:
        if self.blocker is None:
            return Undone(self.call_id, self.tool)
        return NotUndone(self.call_id, self.tool, str(self.blocker))


def build_report(results: Iterable[UndoResult]) -> RollbackReport:
    report = RollbackReport()
    for result in results:
        report.add(result.to_report_entry())
        if result.is_settling:
            report.settling.append(report.undone[-1])
    return report


# Only for pickles: see stored/classes.py.
TakenBack = RollbackReport
