"""The transition that only `import` makes."""

import pytest

from epochfence.protocol.vocabulary import Orphans, Outcome, Policy, Reason, Status, Verdict
from tests.support.logs.builders import Log, call, compensation, result, timeout

LOST = {
    "undecided": ([], call()),
    "open": ([call()], timeout(1)),
    "replayed": ([call(policy=Policy.REPLAY, idempotency_key="k")], timeout(1)),
    "in doubt": ([call()], result(1, Outcome.UNKNOWN, payload=b"504")),
}


def restore(history, event):
    log = Log(*history)
    log.partition.is_outcome_lost = lambda record, event: True
    decision = log.say(event)
    log.partition.is_outcome_lost = None
    return log, decision


@pytest.mark.parametrize("case", LOST)
def test_a_lost_outcome_is_escalated_without_a_dispatch(case):
    log, decision = restore(*LOST[case])
    assert (decision.verdict, decision.reason, decision.dispatch) == (Verdict.ESCALATE, Reason.OUTCOME_UNKNOWN, None)
    assert log.record.status is Status.ESCALATED
    assert log.record.live_epoch > log.record.max_epochs


@pytest.mark.parametrize("case", LOST)
def test_a_replay_gives_the_same_decision(case):
    history, event = LOST[case]
    _, logged = restore(history, event)
    log = Log(*history)
    key = event.call_id.encode()
    assert log.partition.replay_decision(logged, event, key, event.call_id, True, log.at(event, 0)) == logged
    assert log.partition.is_outcome_lost is None


def test_a_late_success_starts_no_undo():
    log, _ = restore([call(orphans=Orphans.COMPENSATE)], timeout(1))
    assert log.say(result(1)).dispatch is None


@pytest.mark.parametrize(("history", "event"), [([call()], result(1)), ([call(), timeout(1)], compensation(2))])
def test_a_known_outcome_commits_as_usual(history, event):
    assert restore(history, event)[1] == Log(*history).say(event)
