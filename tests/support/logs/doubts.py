"""A log in memory with one call for each way in which a doubt ends. The call_id names the way."""

from dataclasses import replace

from epochfence.clients.planner_call import new_opening_id
from epochfence.clients.round_trip import new_id
from epochfence.conventions.endings import format_kept_reason, format_no_undo_reason
from epochfence.conventions.relations import FORWARD_RECOVERY_LABEL
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome
from epochfence.wire.call_names import to_undo_id
from epochfence.wire.event_ids import KEPT_EXECUTION_ID, ReasonCode, ResultSource, format_recovered_reason
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import DECISIONS, NAMES, MemoryArchive


class Doubt:
    """Writes the events of one call, as a fence and a person do."""

    def __init__(self, archive: MemoryArchive, call_id: str, *, finishes: bool = True, max_epochs: int = 8) -> None:
        self._archive = archive
        self._names = {"call_id": call_id, "incarnation": len(archive.topics[NAMES[0]])}
        terms = {
            "max_epochs": max_epochs,
            "orphans": Orphans.COMPENSATE,
            "labels": {FORWARD_RECOVERY_LABEL: "undo"} if finishes else {},
        }
        archive.say(
            call(call_id=call_id, event_id=new_opening_id(1_000, recovers_forward=finishes), tool="send_mail", **terms)
        )

    def times_out(self, epoch=1, cause=Cause.DEADLINE, why=""):
        self._archive.say(replace(timeout(epoch, cause, **self._names), event_id=new_id(why)))
        return self

    def succeeds(self, by=None):
        event_id = new_id("" if by is None else format_recovered_reason(by))
        self._archive.say(result(1, event_id=event_id, payload=b'{"returned":"mail 1"}', **self._names))
        return self

    def undo_fails(self, epoch, lands_until_ms=0):
        event_id = new_id(format_no_undo_reason(lands_until_ms))
        self._archive.say(compensation(epoch, Outcome.FAILED, event_id=event_id, **self._names))
        return self

    def ok(self, epoch, why="", execution_id="undo"):
        self._archive.say(compensation(epoch, event_id=new_id(why), execution_id=execution_id, **self._names))
        return self

    def fence_keeps(self, epoch):
        return self.ok(epoch, format_kept_reason(len(self._archive.topics[DECISIONS])), KEPT_EXECUTION_ID)

    def person_keeps(self, epoch):
        return self.ok(epoch, f"{ReasonCode.KEPT}\noperator ada: it has arrived", KEPT_EXECUTION_ID)


def escalated(archive, call_id, *, finishes=False):
    """A call without an undo that needs a person in epoch 2."""
    return Doubt(archive, call_id, finishes=finishes, max_epochs=2).times_out().undo_fails(2)


def staged() -> MemoryArchive:
    archive = MemoryArchive()
    Doubt(archive, "in time").succeeds()
    Doubt(archive, "finished").succeeds(ResultSource.ANOTHER_TRY)
    Doubt(archive, "under way").times_out()
    Doubt(archive, "rolled back under way").times_out().times_out(2, Cause.CANCELLED)
    Doubt(archive, "kept by the fence").times_out().succeeds(ResultSource.LOOKUP).fence_keeps(3)
    Doubt(archive, "kept and taken back").times_out().succeeds(ResultSource.LATE_ANSWER).fence_keeps(3)
    Doubt(archive, to_undo_id("kept and taken back"), finishes=False).times_out(1, Cause.CANCELLED).ok(2)
    late = escalated(archive, "kept after its alarm", finishes=True).succeeds(ResultSource.LATE_ANSWER)
    late.times_out(2, Cause.OPERATOR, ReasonCode.LATE_RESULT).fence_keeps(3)
    escalated(archive, "kept by a person").person_keeps(2)
    escalated(archive, "closed by a person").ok(2, f"{ReasonCode.UNDONE_BY_HAND}\noperator ada")
    Doubt(archive, "never answered", finishes=False).times_out().ok(2)
    return archive
