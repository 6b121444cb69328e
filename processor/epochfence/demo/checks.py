"""The demo's final checks: a ghost write must occur without fencing, and must not occur with it.

Call 6 reserves a seat on time. Call 7 times out, is compensated, and then reports success. A ghost write is the
application recording that freed seat as held.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from epochfence.audit.verification.findings import CLAIMS, Proof
from epochfence.demo.story import LATE_CALL, ON_TIME_CALL
from epochfence.demo.world import ReservationState, SeatSnapshot
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, EventType, Outcome, Reason, Verdict


class DemoCheck(NamedTuple):
    text: str
    holds: bool


@dataclass(frozen=True)
class DemoEvidence:
    """The final seat states of both scenarios, and the fenced scenario's log."""

    naive: SeatSnapshot  # call 7 without the fence
    on_time: SeatSnapshot  # call 6 with the fence
    late: SeatSnapshot  # call 7 with the fence
    decisions: Sequence[Decision]
    proof: Proof

    @property
    def naive_check(self) -> DemoCheck:
        text = f"the record says {self.naive.record}, and the seat is {format_seat(self.naive)}"
        return DemoCheck(text, self.naive.is_ghost)

    @property
    def fenced_checks(self) -> list[DemoCheck]:
        on_time = [decision for decision in self.decisions if decision.call_id == ON_TIME_CALL.call_id]
        late = [decision for decision in self.decisions if decision.call_id == LATE_CALL.call_id]
        commit = next((decision for decision in late if decision.verdict is Verdict.COMMIT), None)
        success = next((d for d in late if d.event is EventType.RESULT and d.outcome is Outcome.SUCCESS), None)
        by_result = _list_commits(on_time) == [(1, CommittedBy.RESULT)]
        by_compensation = _list_commits(late) == [(2, CommittedBy.COMPENSATION)]
        return [
            DemoCheck("call 6 is committed by its result, in epoch 1", by_result),
            DemoCheck("call 7 is committed by its compensation, in epoch 2", by_compensation),
            _check_result_was_late(commit, success),
            DemoCheck("the late success was decided REJECT STALE_EPOCH, orphaned effect", _is_fenced_off(success)),
            _check_seats(self.on_time, self.late),
        ]

    @property
    def audit_checks(self) -> list[DemoCheck]:
        """The log-wide checks of `audit verify`."""
        return [DemoCheck(claim.text, self.proof.verdict_on(claim) == "yes") for claim in CLAIMS]

    @property
    def is_proven(self) -> bool:
        checks_pass = all(check.holds for check in (self.naive_check, *self.fenced_checks, *self.audit_checks))
        return checks_pass and self.proof.holds and self.proof.complete

    def to_json(self) -> dict[str, Any]:
        return {
            "proven": self.is_proven,
            "naive": {**_snapshot_to_json(self.naive), "ghost_write": self.naive.is_ghost},
            "fenced": {"call_6": _snapshot_to_json(self.on_time), "call_7": _snapshot_to_json(self.late)},
            "story": [check._asdict() for check in self.fenced_checks],
            "proof": self.proof.to_json(),
        }


def format_seat(snapshot: SeatSnapshot) -> str:
    return "held" if snapshot.seat_is_held else "free"


def _snapshot_to_json(snapshot: SeatSnapshot) -> dict[str, Any]:
    return {"seat": format_seat(snapshot), "record": str(snapshot.record)}


def _list_commits(decisions: Sequence[Decision]) -> list[tuple[int | None, CommittedBy | None]]:
    return [(d.committed_epoch, d.committed_by) for d in decisions if d.verdict is Verdict.COMMIT]


def _is_fenced_off(decision: Decision | None) -> bool:
    if decision is None or decision.verdict is not Verdict.REJECT or decision.reason is not Reason.STALE_EPOCH:
        return False
    return decision.epoch == 1 and decision.live_epoch == 2 and decision.orphaned_effect


def _check_seats(on_time: SeatSnapshot, late: SeatSnapshot) -> DemoCheck:
    text = f"the world agrees: call 6 {format_seat(on_time)}/{on_time.record}, call 7 {format_seat(late)}/{late.record}"
    is_held = on_time.seat_is_held and on_time.record is ReservationState.HELD
    is_released = not late.seat_is_held and late.record is ReservationState.RELEASED
    return DemoCheck(text, is_held and is_released)


def _check_result_was_late(commit: Decision | None, late_success: Decision | None) -> DemoCheck:
    if commit is None or late_success is None:
        return DemoCheck("the success of call 7 came after the compensation", False)
    delay_ms = late_success.input.timestamp_ms - commit.input.timestamp_ms
    return DemoCheck(
        f"the success of call 7 came {delay_ms} ms after the compensation, by the broker's clock",
        delay_ms > 0 and late_success.seq > commit.seq,
    )
