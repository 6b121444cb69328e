"""A wrong attribute on a record that a fence returns names the real ones."""

import copy
import pickle
from typing import Any

import pytest

from epochfence.agents.history.missed_calls import Audience, ListedCall, Missed, MissedCall, PendingUpdate
from epochfence.calls.monitoring.monitor import Health
from epochfence.calls.rollback.reports import NotUndone, Undone

RECORDS = {
    "arguments": ListedCall("c", "book", "book", "a", {"seat": 1}, True, None),
    "answer": MissedCall("c", "book", "book", "a", {}, "booked", None, True, ""),
    "mark": PendingUpdate("c", "a", "", "", "", Audience.EVERY),
    "text": Missed(),
    "call_id": Undone("c", "book"),
    "reason": NotUndone("c", "book", "no undo"),
    "ready": Health(ready=True, reason=None, log_age=0, running_calls=0, pending_undos=0, escalated_calls=0),
}


@pytest.mark.parametrize(("attribute", "record"), RECORDS.items())
def test_a_wrong_attribute_names_the_real_ones(attribute: str, record: Any) -> None:
    with pytest.raises(AttributeError, match=f"has these attributes: .*{attribute}"):
        _ = record.args


@pytest.mark.parametrize("record", RECORDS.values())
def test_a_record_can_be_pickled_and_copied(record: object) -> None:
    assert pickle.loads(pickle.dumps(record)) == copy.copy(record) == copy.deepcopy(record) == record
