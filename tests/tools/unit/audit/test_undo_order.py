"""`audit verify` on the calls that take back successes, written here as a faulty client would."""

import pytest

from epochfence.audit.verification.findings import FindingKind, Proof
from epochfence.audit.verification.verifier import prove, verify_partitions
from epochfence.cli.audit_commands.verify import report_proof
from epochfence.conventions.relations import ORDER_LABEL
from epochfence.errors import EpochfenceError, LogError
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import Outcome
from tests.support.logs.builders import call, compensation, timeout
from tests.support.logs.memory_archive import MemoryArchive


class Undos(MemoryArchive):
    def begin(self, name, order):
        self.say(call(call_id=f"undo/{name}", labels={ORDER_LABEL: order}, max_epochs=2, occurred_at_ms=self.now_ms))
        self.say(timeout(1, call_id=f"undo/{name}"))
        return self

    def end(self, name, outcome=Outcome.OK):
        incarnation = [one.incarnation for one in self.decisions() if one.call_id == f"undo/{name}"][-1]
        self.say(compensation(2, outcome, call_id=f"undo/{name}", incarnation=incarnation))
        return self

    def found(self):
        proof = prove(self)
        assert proof.contradiction is None
        return [(finding.kind, finding.call_id) for finding in proof.findings]


@pytest.mark.parametrize("outcome", [Outcome.OK, Outcome.FAILED])
def test_an_undo_may_begin_when_the_later_one_is_done_or_needs_a_person(outcome):
    log = Undos().begin("car", "0 3 trip").end("car", outcome).begin("hotel", "0 2 trip").end("hotel").end("car")
    assert log.found() == []


def test_an_undo_that_does_not_wait_is_found():
    log = Undos().begin("car", "0 3 trip").begin("hotel", "0 2 trip").end("hotel").begin("flight", "0 1 trip")
    assert log.end("car").found() == [(FindingKind.UNDONE_EARLY, f"undo/{name}") for name in ("hotel", "flight")]


def test_undos_from_the_oldest_to_the_newest_are_found():
    log = Undos().begin("hotel", "0 9 trip").end("hotel").begin("car", "0 10 trip")
    assert log.found() == [(FindingKind.UNDONE_EARLY, "undo/hotel")]
    with pytest.raises(EpochfenceError, match="1 call rolled back too early or twice") as raised:
        report_proof(prove(log), as_json=False)
    assert not isinstance(raised.value, LogError)


@pytest.mark.parametrize("orders", [("0 1 ", "0 2 "), ("0 1 trip", "0 2 other"), ("nonsense", "0 2 trip")])
def test_undos_that_do_not_belong_together_have_no_order(orders):
    assert Undos().begin("hotel", orders[0]).begin("car", orders[1]).end("car").end("hotel").found() == []


@pytest.mark.parametrize(("again", "found"), [("5 0 ", [(FindingKind.UNDONE_TWICE, "undo/car")]), ("6 0 ", [])])
def test_a_second_undo_is_a_fault_unless_it_is_for_a_new_call(again, found):
    log = Undos(Parameters(retention_ms=100)).begin("car", "5 0 ").end("car")
    log.now_ms += 1_000
    log.say(timeout(1, call_id="other"))
    assert log.begin("car", again).end("car").found() == found


def test_a_worker_hands_its_undo_calls_over():
    whole, part = Proof("m."), Proof("m.")
    verify_partitions(part, Undos().begin("car", "0 3 trip"), [0], at_rest=True)
    whole.add_all(part)
    assert [undo.call_id for undo in whole.undos] == ["undo/car"]
