"""Pin the exact bytes of ledger entries, and how each parses when a key is missing or has the wrong type.

`entry_bytes.txt` has each sample's bytes, then one line per key: the outcome without the key, and with each of
`WRONG_VALUES`. It describes released formats, so existing lines must never change.
"""

import json
from dataclasses import asdict
from pathlib import Path

from epochfence.calls import ledgers
from epochfence.calls.ledgers import replica_coordination
from epochfence.calls.ledgers.attempts import Attempts
from epochfence.calls.ledgers.replica_coordination import QueueJoined, QueueLeft
from tests.agents.unit.ledgers.test_ledger_entries import (
    ADDED,
    CONVERSATION,
    HEARTBEATS,
    STORED,
    TRIES,
    UNDOS,
)

PINNED = Path(__file__).with_name("entry_bytes.txt")
WRONG_VALUES = (None, "8", 8.5, [])
SAMPLES = [
    *((ledger, entry) for ledger, entry, _ in STORED),
    (CONVERSATION, ledgers.RollbackStarted("r", "a", supersedes=True)),
    (CONVERSATION, ledgers.InterimReported("c", "t", "a", expects_escalation=True, says_not_done=True)),
    (CONVERSATION, ledgers.TurnMark("t", "")),
    (
        CONVERSATION,
        ledgers.TurnMark(
            "t", "a", "p", is_declared=True, is_end=True, bookmark="b", adopted_call_ids=("c",), run_id="r"
        ),
    ),
    (ledgers.receipts("", "trip"), ledgers.TurnFingerprint("", "", "", None)),
    (ledgers.receipts("", "trip"), ledgers.TurnFingerprint(*"abcdefghij")),
    (ADDED, ledgers.HistoryAddition("", [], replaces=True)),
    (UNDOS, ledgers.UndoLeaseEntry()),
    (UNDOS, ledgers.UndoLeaseEntry("k", 1, 2, 3, "", 0, 5, 6)),
    (TRIES, Attempts(retry_after_ms=6)),
    (HEARTBEATS, ledgers.Heartbeat(5)),
    (ledgers.key_use("c"), ledgers.KeyUse(None)),
    (ledgers.key_use("c"), ledgers.KeyUse(7, "k")),
    (replica_coordination.queue_ledger("seat"), QueueJoined("c", "p")),
    (replica_coordination.queue_ledger("seat"), QueueLeft(1, had_turn=False)),
]


def describe_change(entry, parsed):
    if parsed is None:
        return "skipped"
    if type(parsed) is not type(entry):
        return type(parsed).__name__
    original = asdict(entry)
    return json.dumps([value for name, value in asdict(parsed).items() if value != original[name]], default=repr)


def describe_samples():
    for ledger, entry in SAMPLES:
        stored = json.dumps(entry.to_fields(), separators=(",", ":"))
        yield stored
        fields = json.loads(stored)
        assert ledger.parse(fields) == entry
        for key in fields:
            without_key = {name: value for name, value in fields.items() if name != key}
            variants = [without_key, *(fields | {key: value} for value in WRONG_VALUES)]
            yield f"  {key}: " + " | ".join(describe_change(entry, ledger.parse(variant)) for variant in variants)


def test_entries_are_written_and_parsed_as_released():
    assert list(describe_samples()) == PINNED.read_text().splitlines()
