"""The demo's verdict: it is a proof only if every part of it could have come out otherwise."""

from __future__ import annotations

from dataclasses import replace

import pytest

from epochfence.audit.verification.findings import Finding, FindingKind
from epochfence.audit.verification.verifier import prove
from epochfence.demo.checks import DemoEvidence
from epochfence.demo.world import ReservationState, SeatMap, SeatSnapshot
from epochfence.protocol.vocabulary import CommittedBy, Reason, Verdict
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import MemoryArchive

GHOST = SeatSnapshot(False, ReservationState.HELD)
HELD = SeatSnapshot(True, ReservationState.HELD)
RELEASED = SeatSnapshot(False, ReservationState.RELEASED)


@pytest.fixture
def evidence() -> DemoEvidence:
    """As a good run leaves it."""
    archive = MemoryArchive()
    archive.say(call(call_id="6", occurred_at_ms=archive.now_ms))
    archive.say(result(1, call_id="6"))
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(timeout(1))
    archive.say(compensation(2, incarnation=1))
    archive.say(result(1, incarnation=1))
    return DemoEvidence(GHOST, HELD, RELEASED, archive.decisions(), prove(archive))


def test_a_good_run_is_proven(evidence: DemoEvidence) -> None:
    assert [check for check in (*evidence.fenced_checks, *evidence.audit_checks) if not check.holds] == []
    assert evidence.is_proven
    assert evidence.to_json()["proven"] is True


@pytest.mark.parametrize("naive", [HELD, RELEASED])
def test_a_naive_half_that_shows_no_ghost_proves_nothing(evidence: DemoEvidence, naive: SeatSnapshot) -> None:
    assert not replace(evidence, naive=naive).is_proven


@pytest.mark.parametrize("change", [{"late": GHOST}, {"late": HELD}, {"on_time": RELEASED}])
def test_a_world_that_disagrees_is_no_proof(evidence: DemoEvidence, change: dict[str, SeatSnapshot]) -> None:
    assert not replace(evidence, **change).is_proven


def test_a_finding_is_no_proof(evidence: DemoEvidence) -> None:
    evidence.proof.add(Finding(FindingKind.REFOLD, "decisions", 0, 1, "7", "differs"))
    assert not evidence.is_proven


def test_a_log_that_could_be_verified_in_part_only_is_no_proof(evidence: DemoEvidence) -> None:
    evidence.proof.unverified.append("its beginning is not there")
    assert not evidence.is_proven


@pytest.mark.parametrize(
    ("index", "fields"),
    [
        (1, {"committed_by": CommittedBy.COMPENSATION}),
        (4, {"committed_epoch": 1}),
        (5, {"verdict": Verdict.COMMIT}),
        (5, {"reason": Reason.DUPLICATE}),
        (5, {"orphaned_effect": False}),
        (5, {"seq": 3}),
    ],
)
def test_a_log_that_tells_another_story_is_no_proof(
    evidence: DemoEvidence, index: int, fields: dict[str, object]
) -> None:
    decisions = list(evidence.decisions)
    decisions[index] = replace(decisions[index], **fields)  # type: ignore[arg-type]
    assert not replace(evidence, decisions=decisions).is_proven


def test_a_log_without_the_calls_is_no_proof(evidence: DemoEvidence) -> None:
    assert not replace(evidence, decisions=[]).is_proven


def test_a_success_that_was_not_late_is_no_proof(evidence: DemoEvidence) -> None:
    decisions = list(evidence.decisions)
    early = decisions[4].input.timestamp_ms
    decisions[5] = replace(decisions[5], input=replace(decisions[5].input, timestamp_ms=early))
    assert not replace(evidence, decisions=decisions).is_proven


def test_the_seat_of_a_cancelled_key_is_refused() -> None:
    world = SeatMap()
    world.hold_seat("7", "k")
    world.free_seat("7", "k")
    world.hold_seat("7", "k")
    assert world.get_snapshot("7") == SeatSnapshot(False, ReservationState.NOTHING)
