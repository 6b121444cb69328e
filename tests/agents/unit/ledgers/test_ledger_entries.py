"""The stored form of each ledger's name and entries. A released form never changes."""

import json
from hashlib import sha256

import pytest

from epochfence.calls import ledgers
from epochfence.calls.ledgers import (
    CallRequested,
    CallRolledBack,
    CallWaiting,
    Claim,
    ClaimPosition,
    EmptyEntry,
    EqualCall,
    Heartbeat,
    HistoryAddition,
    InterimReported,
    NestedCallEntry,
    NewestRun,
    OutcomeReported,
    RollbackIndexEntry,
    RollbackStarted,
    StartEntry,
    UndoLeaseEntry,
    attempts,
    holds,
)
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts
from epochfence.calls.ledgers.holds import ForcedUndo, Holder, HoldRelease, LegacyWithheldMark, RepeatRequest
from epochfence.wire.call_names import CallRef, fit_into_label

CALL, OTHER = CallRef("c", 7), CallRef("d", 9)
CONVERSATION, RESOURCE, HOLDS = ledgers.conversation("trip"), ledgers.resource_claims("seat"), holds.ledger(CALL)
ADDED, INNER, START = ledgers.history_additions("shop/", "trip"), ledgers.nested_calls("c@7"), ledgers.tool_start(CALL)
UNDOS, TRIES, REACH, KEY = (
    ledgers.undo_leases(CALL),
    attempts.attempts_ledger(CALL),
    ledgers.rollback_index("rollback/1"),
    ledgers.key_runs("key/k"),
)
EQUAL, HEARTBEATS = ledgers.equal_calls("book", b"\x01\xff"), ledgers.heartbeats(CALL)
WITHHELD, UNDO_OPENED = holds.withheld_flag(CALL), ledgers.undo_opened(CALL)
LAST_RELEASED = holds.fully_released_ledger("g")

NAMES = {
    "conversation/trip": CONVERSATION,
    "added/shop/trip": ADDED,
    "inner/c@7": INNER,
    "resource/seat": RESOURCE,
    "start/c@7": START,
    "states/c@7": ledgers.state_changes(CALL),
    "shared/c@7": HOLDS,
    "withheld/c@7": WITHHELD,
    "last-released/g": LAST_RELEASED,
    "undos/c@7": UNDOS,
    "tries/c@7": TRIES,
    "reach/rollback/1": REACH,
    "undo-opened/c@7": UNDO_OPENED,
    "older-record/c@7": ledgers.older_record(CALL),
    "key/key/k": KEY,
    "equal/01ff/book": EQUAL,
    "heartbeats/c@7": HEARTBEATS,
}

STORED = [
    (CONVERSATION, CallRequested("c", "t", ""), '{"call": "c", "tool": "t", "agent": ""}'),
    (
        CONVERSATION,
        CallRequested("c", "t", "a/", parent_id="o", step="s", rerun_of="f", metadata={"id": "x"}, request_digest="ab"),
        '{"call":"c", "tool":"t", "agent":"a/", "outer":"o", "step":"s", "first":"f", "id":"x", "target":"ab"}',
    ),
    (CONVERSATION, CallRolledBack("c", "t", ""), '{"taken_back": "c", "tool": "t", "agent": ""}'),
    (CONVERSATION, CallWaiting("t", ""), '{"waits": "t", "agent": ""}'),
    (CONVERSATION, RollbackStarted("r", ""), '{"rollback": "r", "agent": ""}'),
    (
        CONVERSATION,
        InterimReported("c", "t", "", "o", {"id": "x"}),
        '{"awaited": "c", "tool": "t", "agent": "", "outer": "o", "id": "x"}',
    ),
    (CONVERSATION, OutcomeReported("c", "", None), '{"told": "c", "agent": ""}'),
    (CONVERSATION, OutcomeReported("c", "", {}), '{"told": "c", "agent": "", "request": {}}'),
    (ADDED, HistoryAddition("ab", [{"role": "user"}]), '{"after": "ab", "items": [{"role": "user"}]}'),
    (INNER, NestedCallEntry("d", "t", "c"), '{"call": "d", "tool": "t", "outer": "c"}'),
    (
        INNER,
        NestedCallEntry("d", "t", "c", ledgers.NOTHING_TO_UNDO),
        '{"call": "d", "tool": "t", "outer": "c", "note": 0}',
    ),
    (RESOURCE, Claim(CALL, ClaimPosition(None)), '{"call": ["c", 7], "below": null}'),
    (
        RESOURCE,
        Claim(CALL, ClaimPosition(OTHER, (OTHER,)), undoes=OTHER, free_after_ms=5),
        '{"call": ["c", 7], "below": ["d", 9], "under": [["d", 9]], "undoes": ["d", 9], "free_after_ms": 5}',
    ),
    (START, StartEntry({"seat": ClaimPosition(OTHER)}), '{"claims": {"seat": {"below": ["d", 9]}}}'),
    (ledgers.state_changes(CALL), ledgers.StateChange("a", "b"), '{"found": "a", "left": "b"}'),
    (START, StartEntry({}, '"é"'.encode()), '{"claims": {}, "before": "\\"é\\""}'),
    (HOLDS, RepeatRequest("trip", None), '{"conversation": "trip", "outer": null}'),
    (HOLDS, RepeatRequest(None, Holder("d", "d@9")), '{"conversation": null, "outer": "d", "lineage": "d@9"}'),
    (
        HOLDS,
        HoldRelease(holds.ORIGINAL_CALLER, "g", is_last=False),
        '{"release": ["", null], "group": "g"}',
    ),
    (
        HOLDS,
        HoldRelease(Holder("d", "d@9"), "g", is_last=True),
        '{"release": ["d", "d@9"], "group": "g", "withheld": true}',
    ),
    (HOLDS, ForcedUndo(), '{"override": true, "withheld": true}'),
    (HOLDS, LegacyWithheldMark(), '{"withheld": true}'),
    (LAST_RELEASED, holds.FullyReleased("c", "t", 12), '{"call": "c", "tool": "t", "note": 12}'),
    (WITHHELD, EmptyEntry(), "{}"),
    (UNDOS, UndoLeaseEntry("k", 1), '{"key": "k", "done": 1, "doubt_until_ms": 0}'),
    (
        UNDOS,
        UndoLeaseEntry("k", 1, 2, 3, "no", 4),
        '{"key": "k", "done": 1, "doubt_until_ms": 2, "runs_until_ms": 3, "refused": "no", "refused_epoch": 4}',
    ),
    (TRIES, Attempts(), '{"begun": 1, "runs_until_ms": 0, "lands_until_ms": 0, "ending": null, "answer_seq": null}'),
    (
        TRIES,
        Attempts(2, 3, 4, AttemptOutcome.KEPT, 5),
        '{"begun": 2, "runs_until_ms": 3, "lands_until_ms": 4, "ending": "kept", "answer_seq": 5}',
    ),
    (REACH, RollbackIndexEntry({"c": 12}), '{"notes": {"c": 12}}'),
    (KEY, NewestRun(3), '{"run": 3}'),
    (EQUAL, EqualCall("c"), '{"call": "c"}'),
    (HEARTBEATS, Heartbeat(), "{}"),
]


def test_the_names_are_the_stored_ones():
    assert [ledger.name for ledger in NAMES.values()] == list(NAMES)


def test_the_ledgers_that_an_undo_reads_are_kept_for_open_work():
    kept = {name for name, ledger in NAMES.items() if ledger.is_needed_for_undo}
    assert kept == {"inner/c@7", "resource/seat", "start/c@7", "shared/c@7"}


@pytest.mark.parametrize(("ledger", "entry", "stored"), STORED, ids=[type(row[1]).__name__ for row in STORED])
def test_an_entry_is_written_in_its_stored_form_and_read_from_it(ledger, entry, stored):
    assert json.loads(json.dumps(entry.to_fields())) == json.loads(stored)
    assert ledger.parse(json.loads(stored)) == entry


@pytest.mark.parametrize(
    ("ledger", "fields"),
    [
        (CONVERSATION, {"agent": "", "unheard_of": 1}),
        (RESOURCE, {"call": 7, "below": None}),
        (START, {"claims": []}),
        (KEY, {"run": "many"}),
        (TRIES, {**Attempts().to_fields(), "ending": "unheard of"}),
    ],
)
def test_an_entry_that_has_none_of_the_types_is_skipped(ledger, fields):
    assert ledger.parse(fields) is None


def test_a_later_run_has_the_first_id_of_the_first_run():
    assert CallRequested("c", "t", "").base_id == CallRequested("d", "t", "", rerun_of="c").base_id == "c"


def test_a_long_name_is_cut_between_characters_and_stays_distinct():
    name = "é" * 129
    assert fit_into_label(name[:128]) == name[:128]
    assert fit_into_label(name) == f"{'é' * 95}#{sha256(name.encode()).hexdigest()}"
    assert ledgers.conversation(fit_into_label(name)).name == ledgers.conversation(name).name


@pytest.mark.parametrize(("fields", "is_invalid"), [({"run": 1}, False), ({"newer": 1}, False), ({"run": "x"}, True)])
def test_an_invalid_value_differs_from_a_newer_kind_of_entry(fields, is_invalid):
    assert ledgers.key_runs("a").has_invalid_value(fields) is is_invalid
