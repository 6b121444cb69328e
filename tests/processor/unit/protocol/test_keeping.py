"""A decision says whether an effect is kept or left to an operator, and keeping dispatches nothing."""

import pickle
from dataclasses import fields, replace

import pytest

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Input, build_state_query_event
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State, state_of_record
from epochfence.wire.codec import DecisionEncoder, NoLookup, OutputDecoder, get_frame
from tests.support.logs.builders import call, compensation, result, timeout

CALL = call(orphans=Orphans.COMPENSATE)
LATE = [timeout(1), compensation(2), result(1)]


def by_hand(epoch):
    return replace(timeout(epoch, Cause.OPERATOR), event_id="keeping/1")


def keep(epoch):
    return compensation(epoch, execution_id="kept")


def decide(*events, rules_version=4):
    """Return the decisions, and the state on which the record and the story agree."""
    partition = Partition(Parameters(rules_version=rules_version))
    inputs = (Input("t", 0, offset, 0, event.event_id) for offset, event in enumerate(events))
    decisions = [partition.decide(event, b"7", "7", True, at) for event, at in zip(events, inputs, strict=True)]
    state = state_of_record(partition.calls["7"])
    assert CallView.of("7", decisions).state is state
    return decisions, state


@pytest.mark.parametrize("opened", [call(), call(orphans=Orphans.COMPENSATE, max_epochs=2)])
def test_keeping_dispatches_nothing_and_a_repeat_says_kept(opened):
    decisions, state = decide(opened, *LATE, by_hand(2), keep(3), opened)
    assert [(one.dispatch, one.kept) for one in decisions[-3:]] == [(None, False), (None, True), (None, True)]
    assert state is State.KEPT


def test_rules_3_decide_as_before_and_keep_their_schema():
    decisions, state = decide(call(), *LATE, by_hand(2), keep(3), rules_version=3)
    assert (decisions[-2].dispatch.epoch, decisions[-1].kept, state) == (3, False, State.KEPT)
    encoder = DecisionEncoder(3)
    value = encoder.build_value(encoder.encode_for_chain(decisions[-1]), encoder.encode_trailer(0, None))
    assert not value.startswith(get_frame("decision"))
    assert OutputDecoder(NoLookup()).decode_decision(value) == decisions[-1]


def test_a_second_late_success_does_not_undo_a_kept_call():
    decisions, state = decide(CALL, timeout(1), keep(2), result(1))
    assert (decisions[-1].dispatch, decisions[-1].kept, state) == (None, True, State.NEEDS_A_PERSON)


def test_a_rejected_keep_keeps_nothing():
    decisions, state = decide(CALL, timeout(1), compensation(2, Outcome.FAILED), keep(2), compensation(3))
    assert (any(one.kept for one in decisions), decisions[-1].reason, state) == (False, "NONE", State.UNDONE)


def test_an_undo_that_was_already_running_ends_a_keep_and_a_second_operator_does_not():
    kept = [CALL, timeout(1), keep(2)]
    decisions, state = decide(*kept, compensation(2))
    assert (decisions[-1].kept, state) == (False, State.UNDONE)
    decisions, state = decide(*kept, replace(compensation(2), event_id=f"undone by hand/{'0' * 32}"))
    assert (decisions[-1].kept, state) == (True, State.KEPT)


def test_a_late_effect_that_passes_its_undo_under_report_needs_a_person():
    passed = [call(), timeout(1), result(1), compensation(2)]
    decisions, state = decide(*passed)
    assert (decisions[-1].reported, state) == (True, State.NEEDS_A_PERSON)
    assert decide(*passed, rules_version=3)[1] is State.UNDONE
    decisions, state = decide(*passed, timeout(2, Cause.OPERATOR), compensation(3, execution_id="again"))
    assert (decisions[-2].dispatch.idempotency_key, state) == ("7@0:compensate:2", State.UNDONE)


def test_an_undo_that_begins_after_the_late_effect_covers_it():
    decisions, state = decide(call(), timeout(1), result(1), timeout(2), compensation(3))
    assert (decisions[-1].reported, state) == (False, State.UNDONE)


def test_a_state_query_reports_a_kept_call_and_changes_nothing():
    decisions, state = decide(CALL, timeout(1), keep(2), build_state_query_event("q", "7", "planner", 0))
    assert (decisions[-1].is_question, decisions[-1].kept, state) == (True, True, State.KEPT)


def test_a_pickle_without_the_new_fields_loads():
    decision = replace(decide(CALL)[0][0], decided_at_ms=5)

    class Earlier:
        def __reduce__(self):
            return Decision, tuple(getattr(decision, field.name) for field in fields(Decision))[:26]

    assert pickle.loads(pickle.dumps(Earlier())) == decision


def test_a_pickle_with_named_fields_loads():
    decision = replace(decide(CALL)[0][0], tool=None)
    named = {field.name: getattr(decision, field.name) for field in fields(Decision)}
    state = {name: value for name, value in named.items() if name not in ("tool", "kept", "reported")}

    class Earlier:
        def __reduce__(self):
            return object.__new__, (Decision,), (None, state)

    assert pickle.loads(pickle.dumps(Earlier())) == decision
