"""The stored form of a key's use, a heartbeat and a turn's marks."""

import pytest

from epochfence.calls.ledgers import Heartbeat, KeyUse, TurnMark, conversation, heartbeats, key_use
from epochfence.wire.call_names import CallRef

CALL = CallRef("key/pay/7", 3)


@pytest.mark.parametrize(
    ("use", "fields", "is_other"),
    [
        (KeyUse(3), {"incarnation": 3}, False),
        (KeyUse(0), {"incarnation": 0}, True),
        (KeyUse(None), {"incarnation": None}, False),
        (KeyUse(None, "k"), {"incarnation": None, "key": "k"}, True),
    ],
)
def test_the_use_of_a_key(use, fields, is_other):
    ledger = key_use(CALL.call_id)
    assert (ledger.name, use.to_fields(), ledger.parse(fields)) == ("key/~used/key/pay/7", fields, use)
    assert use.is_used_by_other_call(CALL) == is_other


@pytest.mark.parametrize(("beat", "fields"), [(Heartbeat(), {}), (Heartbeat(2_000), {"paused_ms": 2_000})])
def test_a_heartbeat_with_and_without_a_pause(beat, fields):
    assert (beat.to_fields(), heartbeats(CALL).parse(fields)) == (fields, beat)


@pytest.mark.parametrize(
    ("mark", "fields"),
    [
        (TurnMark("b", "", "a", is_declared=True), {"begins": "b", "agent": "", "after": "a", "declared": True}),
        (TurnMark("b", "", is_end=True, unstored_turns=()), {"ends": "b", "agent": "", "unstored": ()}),
        (TurnMark("b", "", is_end=True, bookmark="x/1"), {"ends": "b", "agent": "", "bookmark": "x/1"}),
    ],
)
def test_the_marks_of_a_turn(mark, fields):
    assert (mark.to_fields(), conversation("chat").parse(fields)) == (fields, mark)
