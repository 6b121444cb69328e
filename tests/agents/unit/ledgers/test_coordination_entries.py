"""The stored form of a resource's queue and of a conversation's receipts."""

import pytest

from epochfence.calls import ledgers
from epochfence.calls.ledgers import replica_coordination

QUEUE = replica_coordination.queue_ledger("seat")
RECEIPTS = ledgers.receipts("shop/", "chat")


def test_the_names_never_change():
    assert [ledger.name for ledger in (QUEUE, RECEIPTS)] == ["queue/seat", "receipts/shop/chat"]


@pytest.mark.parametrize(
    ("ledger", "entry", "fields"),
    [
        (QUEUE, replica_coordination.QueueJoined("7", "w"), {"joins": "7", "waiter": "w"}),
        (QUEUE, replica_coordination.QueueLeft(2, had_turn=True), {"leaves": 2, "had_turn": True}),
        (
            RECEIPTS,
            ledgers.TurnFingerprint("a", "b", "c", None, "e"),
            {"turn": "a", "text": "b", "base": "c", "end": "e"},
        ),
        (
            RECEIPTS,
            ledgers.TurnFingerprint(
                "a", "b", "", None, reply_digest="r", tool_call_digest="t", previous_reply_digest="s"
            ),
            {"turn": "a", "text": "b", "base": "", "reply": "r", "tool_call": "t", "base_reply": "s"},
        ),
    ],
)
def test_an_entry_is_written_and_read_in_its_form(ledger, entry, fields):
    assert entry.to_fields() == fields
    assert ledger.parse(fields) == entry
