"""Explores `TurnOrder`: every interleaving of three turns, each with a retry."""

from itertools import permutations

from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.conversation.turn_order import TurnOrder
from epochfence.calls.ledgers import CallRequested, TurnMark

AFTER = {"a": None, "b": "a", "c": "b"}


def entries_of(turn):
    while True:
        yield TurnMark(turn, "", AFTER[turn], is_declared=True)
        yield CallRequested(turn, "book", "", metadata={"path": [], "turn_id": turn, "declared": True})


def test_the_declared_order_holds_in_every_order_of_the_entries():
    for retried in AFTER:
        for order in set(permutations("aabbcc" + 2 * retried)):
            turns = {turn: entries_of(turn) for turn in AFTER}
            entries = [LedgerRecord(number, 0, next(turns[turn])) for number, turn in enumerate(order, 1)]
            calls = {one.number: one.entry.call_id for one in entries if isinstance(one.entry, CallRequested)}
            for kept in (None, *AFTER):
                later = {number for number, turn in calls.items() if turn > (kept or "")}
                assert TurnOrder(entries, "").find_requests_after(kept) == later, (order, kept)
