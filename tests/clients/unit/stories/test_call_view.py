"""A view of random histories of the real fold agrees with the processor's record, wherever it begins."""

import random

import pytest

from epochfence.protocol.vocabulary import Action, Cause, Orphans, Outcome, Status
from epochfence.stories.call_view import CallView
from epochfence.stories.dispatches import ends_dispatch, get_runnable_dispatch, waits_for_compensator
from epochfence.stories.states import State, state_after
from tests.support.logs.builders import Log, call, compensation, result, timeout


def histories(seed):
    """Yields the log after each of its events."""
    chance = random.Random(seed)
    for _ in range(150):
        log = Log()
        log.say(call(orphans=chance.choice([Orphans.REPORT, Orphans.COMPENSATE]), max_epochs=chance.randint(2, 5)))
        for number in range(12):
            live = log.record.live_epoch
            outcome = chance.choice([Outcome.SUCCESS, Outcome.FAILURE, Outcome.UNKNOWN])
            events = [timeout(live), timeout(live, Cause.OPERATOR), timeout(1, Cause.OPERATOR, -1), compensation(live)]
            events += [compensation(live, Outcome.FAILED), result(1, outcome, execution_id=str(number))]
            log.say(chance.choice(events))
            yield log


@pytest.mark.parametrize("seed", range(2))
def test_a_view_has_the_position_and_the_reported_effect_of_the_record(seed):
    for log in histories(seed):
        view, record = CallView.of("7", log.decisions), log.record
        assert (view.status, view.live_epoch, view.unsettled) == (record.status, record.live_epoch, record.unsettled)
        assert (view.reported_in_epoch is not None) == record.has_reported_effect
        assert (view.arguments, view.answer) == (None, None)


@pytest.mark.parametrize("seed", range(2))
def test_a_view_that_begins_late_has_the_same_state(seed):
    for log in histories(seed):
        whole, late = CallView.of("7", log.decisions), CallView.of("7", log.decisions[-3:])
        if late.has_state and not whole.is_reported:
            assert late.state is whole.state
        assert late.has_state == any(state_after(decision) for decision in log.decisions[-3:])


@pytest.mark.parametrize("seed", range(2))
def test_a_compensation_is_open_only_while_its_epoch_has_no_answer(seed):
    for log in histories(seed):
        dispatch = None
        for decision in log.decisions:
            if dispatch and ends_dispatch(decision, dispatch.action, (dispatch.incarnation, dispatch.epoch)):
                dispatch = None
            dispatch = get_runnable_dispatch(decision) or dispatch
        assert (dispatch is not None and dispatch.action is Action.CALL) == (log.record.status is Status.INFLIGHT)
        if CallView.of("7", log.decisions).state is State.BEING_UNDONE:
            assert dispatch.action is Action.COMPENSATE
            assert waits_for_compensator(log.record)
