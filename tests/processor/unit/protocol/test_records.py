"""Call records as they begin, field for field, and the digests that tell two calls and two answers apart."""

from __future__ import annotations

from dataclasses import astuple, fields, replace
from hashlib import sha256

from epochfence.protocol.decisions import Chain, Checkpoint, InputPosition, versioned_topic_id
from epochfence.protocol.events import Input
from epochfence.protocol.records import (
    CallRecord,
    body_digest,
    call_digest,
    cancelled,
    copy_record,
    digest,
    needs_operator,
    opened,
)
from epochfence.protocol.vocabulary import Cause, Kind, Orphans, Outcome, Policy, Status
from tests.support.logs import builders

AT = Input("epochfence.tool-calls", 3, 41, 1_234, "e")
# Nothing that a beginning call has is null or zero by itself: each field is said here.
NOTHING_YET = {
    "committed_epoch": None,
    "committed_by": None,
    "committed_outcome": None,
    "commit_seq": None,
    "content_digest": None,
    "suspected": False,
    "evidence": None,
    "unsettled": False,
    "orphan_epoch": None,
    "remembered_orphans": (),
    "key_number": 0,
    "key_first_epoch": None,
    "first_ok_execution": None,
    "settled_epoch": None,
    "calls_sent": 0,
    "compensations_sent": 0,
    "closed_at_ms": None,
}


def as_dict(record: CallRecord) -> dict[str, object]:
    return {field.name: getattr(record, field.name) for field in fields(CallRecord)}


def test_an_opened_call_says_what_its_tool_call_said() -> None:
    call = builders.call(
        idempotency_key="k",
        timeout_ms=77,
        policy=Policy.REPLAY,
        orphans=Orphans.COMPENSATE,
        max_epochs=5,
        runner="agent",
        arguments=b"a",
    )
    assert as_dict(opened(call, AT, 9)) == NOTHING_YET | {
        "call_id": "7",
        "incarnation": 41,
        "seq": 9,
        "call_seq": 1,
        "opened_at_ms": 1_234,
        "live_epoch": 1,
        "live_since_ms": 1_234,
        "kind": Kind.CALL,
        "status": Status.INFLIGHT,
        "call_digest": call_digest("reserve", b"a", "k"),
        "tool": "reserve",
        "arguments": b"a",
        "idempotency_key": "k",
        "policy": Policy.REPLAY,
        "orphans": Orphans.COMPENSATE,
        "timeout_ms": 77,
        "max_epochs": 5,
        "runner": "agent",
    }


def test_a_cancelled_call_knows_nothing_but_that_it_is() -> None:
    assert as_dict(cancelled(builders.timeout(1, Cause.CANCELLED), AT, 9)) == NOTHING_YET | {
        "call_id": "7",
        "incarnation": None,
        "seq": 9,
        "call_seq": 1,
        "opened_at_ms": 1_234,
        "live_epoch": 2,
        "live_since_ms": 1_234,
        "kind": Kind.COMPENSATION,
        "status": Status.CANCELLED,
        "call_digest": None,
        "tool": "",
        "arguments": None,
        "idempotency_key": "",
        "policy": Policy.COMPENSATE,
        "orphans": Orphans.REPORT,
        "timeout_ms": 0,
        "max_epochs": 0,
        "runner": "",
    }


def test_a_copy_is_equal_and_its_own() -> None:
    record = opened(builders.call(), AT, 9)
    copy = copy_record(record)
    assert astuple(copy) == astuple(record)
    copy.seq += 1
    assert record.seq == 9


def test_the_digests_are_those_that_a_table_on_disk_holds() -> None:
    """Pinned by hand: a table that was written yesterday is compared with them."""
    assert digest("é") == sha256("é".encode()).digest()
    assert body_digest(None) == sha256(b"\0").digest()
    assert body_digest(b"") == sha256(b"\1").digest()
    assert body_digest(b"x") == sha256(b"\1x").digest()
    lengths = [(4).to_bytes(8, "big"), (1).to_bytes(8, "big")]
    assert (
        call_digest("tool", None, "k") == sha256(lengths[0] + b"tool" + lengths[1] + b"k" + body_digest(None)).digest()
    )


def test_a_reported_effect_of_rules_1_whose_arguments_are_gone_is_flagged() -> None:
    record = opened(builders.call(arguments=b"a"), AT, 9)
    late = replace(record, status=Status.COMMITTED, commit_seq=10, seq=11, remembered_orphans=("x1",), arguments=None)
    assert late.has_flagged_effect
    others = {
        "it came under rules 2": replace(late, orphan_epoch=1),
        "nothing came after the commit": replace(late, seq=10),
        "it can be compensated again": replace(late, arguments=b"a"),
        "it is compensated by itself": replace(late, orphans=Orphans.COMPENSATE),
        "there is none": replace(late, remembered_orphans=()),
        "the call is open": replace(late, commit_seq=None),
    }
    assert [why for why, other in others.items() if other.has_flagged_effect] == []


def test_a_checkpoint_names_its_topics_under_both_rules() -> None:
    position = InputPosition("epochfence.results", "an input's id", 7)
    for rules_version in (1, 2):
        stated = versioned_topic_id("the log's id", rules_version)
        checkpoint = Checkpoint(1, (position,), stated, 1, 0, 0, 0, Chain(b"", b""))
        assert checkpoint.topic_ids("decisions") == {"epochfence.results": "an input's id", "decisions": "the log's id"}
        assert checkpoint.rules_version == rules_version
    assert versioned_topic_id("the log's id", 2) != "the log's id", "release 0.1.0 must refuse it"


def test_an_operator_is_needed_once_no_further_undo_will_come() -> None:
    running = replace(opened(builders.call(), AT, 1), max_epochs=4)
    done = replace(running, status=Status.COMMITTED, committed_epoch=1, committed_outcome=Outcome.SUCCESS)
    undone = replace(done, live_epoch=2, committed_epoch=2, committed_outcome=Outcome.OK)
    cleaning = replace(undone, live_epoch=3, orphan_epoch=2, unsettled=True)
    assert not any(map(needs_operator, (running, done, undone, cleaning)))
    assert needs_operator(replace(running, status=Status.ESCALATED))
    assert needs_operator(replace(cleaning, live_epoch=4))
    assert needs_operator(replace(cleaning, orphan_epoch=3))
