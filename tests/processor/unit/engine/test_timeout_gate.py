"""Which Timeouts wait for answers that an open transaction hides, and for how long."""

import pytest

from epochfence.engine.merge import Merge
from epochfence.engine.timeout_gate import InputEnd, TimeoutGate
from epochfence.errors import ClusterError
from epochfence.protocol.events import build_state_query_event
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.codec import NoLookup, build_event_decoders, encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.logs import builders

CALLS, TIMEOUTS, RESULTS, COMPENSATIONS = map(
    INPUT_TOPICS.index, ("tool-calls", "timeouts", "results", "compensations")
)
MAX_WAIT_S = 100


class Inputs:
    def __init__(self, decode=None):
        self.merge = Merge([0] * 4)
        self.gate = TimeoutGate(self.merge, decode or build_event_decoders(NoLookup())[TIMEOUTS])
        self.expired = 0

    def fetch(self, event, at_ms):
        number = INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)])
        self.merge.offer(number, at_ms, self.merge.get_position(number), event.call_id.encode(), encode_event(event))

    def take(self, results=(0, 0), compensations=(0, 0), now_s=0):
        """The timestamps of the records that may be decided. An input is (last stable offset, high watermark)."""
        for number in range(4):
            self.merge.mark_end(number)
        ends = {RESULTS: InputEnd(*results), COMPENSATIONS: InputEnd(*compensations)}
        self.expired += self.gate.update(ends, now_s, MAX_WAIT_S)
        return [record.timestamp_ms for record in self.merge.take(99)]


@pytest.mark.parametrize("cause", [Cause.DEADLINE, Cause.WATCHDOG, Cause.CANCELLED, Cause.OPERATOR])
def test_a_timeout_keeps_its_place_among_hidden_results_while_other_events_go_on(cause):
    inputs = Inputs()
    inputs.fetch(builders.timeout(1, cause), 20)
    inputs.fetch(builders.call(), 30)
    inputs.fetch(builders.compensation(2), 40)
    assert inputs.take(results=(0, 2)) == [30, 40]
    assert not inputs.merge.has_available_records()
    inputs.fetch(builders.result(1), 10)
    inputs.fetch(builders.result(1), 25)
    assert inputs.take(results=(3, 3)) == [10, 20, 25]


@pytest.mark.parametrize(
    ("event", "hidden", "waits"),
    [
        (builders.timeout(1), "compensations", False),
        (builders.timeout(2), "compensations", True),
        (builders.timeout(2), "results", True),
        (build_state_query_event("q", "7", "planner", 0), "results", False),
    ],
)
def test_a_timeout_waits_only_for_inputs_that_can_answer_its_epoch(event, hidden, waits):
    inputs = Inputs()
    inputs.fetch(event, 20)
    assert inputs.take(**{hidden: (0, 1)}) == ([] if waits else [20])


@pytest.mark.parametrize(("result_ms", "taken"), [(20, []), (21, [20])])
def test_a_later_result_proves_that_no_earlier_one_is_hidden(result_ms, taken):
    inputs = Inputs()
    inputs.fetch(builders.result(1), result_ms)
    assert inputs.take(results=(1, 5)) == [result_ms]
    inputs.fetch(builders.timeout(1), 20)
    assert inputs.take(results=(1, 5)) == taken


def test_transactions_that_begin_after_a_timeout_do_not_hold_it():
    inputs = Inputs()
    inputs.fetch(builders.timeout(2), 20)
    assert inputs.take(results=(0, 2)) == []
    inputs.fetch(builders.timeout(2), 30)
    assert inputs.take(results=(0, 4), compensations=(0, 1)) == []
    assert inputs.take(results=(2, 6), compensations=(0, 2)) == [20]
    assert inputs.take(results=(4, 8), compensations=(0, 3)) == []
    assert inputs.take(results=(4, 8), compensations=(1, 3)) == [30]


def test_a_timeout_waits_for_the_first_end_that_a_leader_has_reported_since_it_was_seen():
    inputs = Inputs()
    inputs.fetch(builders.timeout(1), 20)
    assert inputs.take(results=(0, 0, 4), now_s=5) == []  # the third value is the time until which the end is valid
    inputs.fetch(builders.timeout(1), 30)
    assert inputs.take(results=(0, 2, 6), now_s=7) == []
    assert inputs.take(results=(2, 2, 6), now_s=8) == [20]
    assert inputs.take(results=(2, 3, 8), now_s=9) == []
    assert inputs.take(results=(3, 5, 9), now_s=10) == [30]


def test_each_timeout_waits_until_its_own_bound_also_across_an_abort():
    inputs = Inputs()
    inputs.fetch(builders.timeout(1), 20)
    assert inputs.take(results=(0, 1), now_s=0) == []
    inputs.merge.clear([0] * 4)
    inputs.fetch(builders.timeout(1), 20)
    inputs.fetch(builders.timeout(1), 30)
    assert inputs.take(results=(0, 1), now_s=99) == []
    assert inputs.take(results=(0, 1), now_s=100) == [20]
    assert (inputs.expired, inputs.gate.waiting_since_s) == (1, 99)
    assert inputs.take(results=(0, 1), now_s=199) == [30]
    assert (inputs.expired, inputs.gate.waiting_since_s) == (2, None)


def test_a_timeout_whose_schema_is_unreachable_waits():
    def decode(key, value):
        raise ClusterError("the registry does not answer")

    inputs = Inputs(decode)
    inputs.fetch(builders.timeout(1), 20)
    assert inputs.take(compensations=(0, 1)) == []
