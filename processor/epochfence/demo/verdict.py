"""The demo's final checks: a ghost write must occur without fencing, and must not occur with it.

Call 6 reserves a seat on time. Call 7 times out, is compensated, and then reports success. A ghost write is the
application recording that freed seat as held. `Proof` is the result of verifying the fenced scenario's log.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from epochfence.audit.verify_findings import CLAIMS, Proof
from epochfence.demo.world import ReservationState, Sight
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, EventType, Outcome, Reason, Verdict


class Check(NamedTuple):
    """A statement to display, and whether it is true."""

    text: str
    holds: bool


@dataclass(frozen=True)
class Evidence:
    """The final seat states of both scenarios, and the fenced scenario's log."""

    naive: Sight
    """Call 7 without the fence."""
    in_time: Sight
    """Call 6 with the fence."""
    late: Sight
    """Call 7 with the fence."""
    decisions: Sequence[Decision]
    proof: Proof

    @property
    def naive_check(self) -> Check:
        """The check that the naive scenario produced a ghost write."""
        return Check(f"the record says {self.naive.record}, and the seat is {seat(self.naive)}", self.naive.is_ghost)

    @property
    def story(self) -> list[Check]:
        """Checks on the decisions and final seat states of the two fenced calls."""
        six = [decision for decision in self.decisions if decision.call_id == "6"]
        seven = [decision for decision in self.decisions if decision.call_id == "7"]
        commit = next((decision for decision in seven if decision.verdict is Verdict.COMMIT), None)
        late = next((d for d in seven if d.event is EventType.RESULT and d.outcome is Outcome.SUCCESS), None)
        return [
            Check("call 6 is committed by its result, in epoch 1", _commits(six) == [(1, CommittedBy.RESULT)]),
            Check(
                "call 7 is committed by its compensation, in epoch 2",
                _commits(seven) == [(2, CommittedBy.COMPENSATION)],
            ),
            _lateness(commit, late),
            Check(
                "the late success was decided REJECT STALE_EPOCH, orphaned effect",
                late is not None
                and (late.verdict, late.reason, late.epoch, late.live_epoch, late.orphaned_effect)
                == (Verdict.REJECT, Reason.STALE_EPOCH, 1, 2, True),
            ),
            Check(
                f"the world agrees: call 6 {seat(self.in_time)}/{self.in_time.record}, "
                f"call 7 {seat(self.late)}/{self.late.record}",
                self.in_time == Sight(True, ReservationState.HELD)
                and self.late == Sight(False, ReservationState.RELEASED),
            ),
        ]

    @property
    def claims(self) -> list[Check]:
        """The log-wide checks of `audit verify`."""
        return [Check(claim.text, self.proof.verdict_on(claim) == "yes") for claim in CLAIMS]

    @property
    def proven(self) -> bool:
        told = all(check.holds for check in (self.naive_check, *self.story, *self.claims))
        return told and self.proof.holds and self.proof.complete

    def to_json(self) -> dict[str, Any]:
        return {
            "proven": self.proven,
            "naive": {**_sight(self.naive), "ghost_write": self.naive.is_ghost},
            "fenced": {"call_6": _sight(self.in_time), "call_7": _sight(self.late)},
            "story": [check._asdict() for check in self.story],
            "proof": self.proof.to_json(),
        }


def seat(sight: Sight) -> str:
    return "held" if sight.seat_is_held else "free"


def _sight(sight: Sight) -> dict[str, Any]:
    return {"seat": seat(sight), "record": str(sight.record)}


def _commits(decisions: Sequence[Decision]) -> list[tuple[int | None, CommittedBy | None]]:
    """Return the epoch of each commit, and whether a result or a compensation caused it."""
    return [(d.committed_epoch, d.committed_by) for d in decisions if d.verdict is Verdict.COMMIT]


def _lateness(commit: Decision | None, late: Decision | None) -> Check:
    if commit is None or late is None:
        return Check("the success of call 7 came after the compensation", False)
    late_ms = late.input.timestamp_ms - commit.input.timestamp_ms
    return Check(
        f"the success of call 7 came {late_ms} ms after the compensation, by the broker's clock",
        late_ms > 0 and late.seq > commit.seq,
    )
