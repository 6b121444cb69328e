"""Each row of the table of the ledgers, their forgetting, and what the readers of calls see of them."""

from dataclasses import replace

import pytest

from epochfence.audit.last_writer import last_writer_wins
from epochfence.audit.verification.findings import FindingKind
from epochfence.audit.verification.verifier import prove
from epochfence.audit.what_if import Change, what_if
from epochfence.engine.closed_calls_on_disk import StoredTable, write_to_store
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Input
from epochfence.protocol.invariants import InvariantError, check_ledger_step
from epochfence.protocol.ledgers import (
    MAX_KEEP_MS,
    MAX_NAME_BYTES,
    build_ledger_request,
    fold_ledger,
    is_ledger_decision,
    parse_ledger_response,
    shorten_ledger_name,
)
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_record
from tests.support.logs.builders import call, result
from tests.support.logs.memory_archive import NAMES, TABLE, MemoryArchive
from tests.support.logs.memory_store import MemoryStore

PARAMETERS = Parameters(retention_ms=100, max_body_bytes=4)
KEY = "\0~ledger/a"


def append(body=b"x", expect=None, keep_ms=0, event_id="", name="a"):
    return build_ledger_request(event_id, name, "append", body, expect, keep_ms, "test", 10**9)


def head(keep_ms=0, name="a"):
    return build_ledger_request("", name, "head", None, None, keep_ms, "test", 10**9)


def close(keep_ms=0):
    return build_ledger_request("", "a", "close", None, None, keep_ms, "test", 10**9)


def decide(partition, *events, at_ms=0):
    """Decide events in one transaction, which stays open. Returns the last decision."""
    for event in events:
        at = Input("tool-calls", 0, partition.seq, at_ms, event.event_id)
        decision = partition.decide(event, event.call_id.encode(), event.call_id, True, at)
    return decision


def commit(partition, *events, at_ms=0):
    """The same with a commit. Returns the forgotten keys."""
    decide(partition, *events, at_ms=at_ms)
    forgotten = partition.end_transaction(None).expired
    partition.commit()
    return forgotten


ROWS = [
    ([head()], b"READ -1 0 open 0"),
    ([head(5), append(expect=1), head()], b"READ -1 0 open 0"),
    ([head(), append(b"", expect=0)], b"ENTERED 1 1 open 0"),
    ([append(), head(), append(b"1234", expect=1)], b"ENTERED 0 2 open 1"),
    ([append(), append(), head()], b"READ 0 2 open 2"),
    ([append(), append(expect=0)], b"OTHER_COUNT 0 1 open 1"),
    ([append(), append(expect=2)], b"OTHER_COUNT 0 1 open 1"),
    ([close(), close()], b"CLOSED 0 0 closed 0"),
    ([append(), close(), append(expect=7)], b"TOO_LATE 0 1 closed 1"),
    ([append(event_id="e"), head(1), close(), append(expect=0, event_id="e")], b"REPEATED 0 1 closed 1"),
    ([append(event_id="e"), append(expect=1, event_id="e")], b"REPEATED 0 1 open 1"),
    ([append(event_id="e"), append(b"y", event_id="e")], b"ENTERED 0 2 open 1"),
    ([append(event_id="e"), append(), append(event_id="e")], b"ENTERED 0 3 open 2"),
    ([append(b"12345")], b"OVERSIZED -1 0 open 0"),
    ([replace(append(), occurred_at_ms=-101)], b"EXPIRED -1 0 open 0"),
    ([replace(append(keep_ms=MAX_KEEP_MS), occurred_at_ms=-100)], b"ENTERED 0 1 open 0"),
    *(
        ([wrong], b"MALFORMED -1 0 open 0")
        for wrong in (
            append(None),
            append(keep_ms=-1),
            append(keep_ms=MAX_KEEP_MS + 1),
            *(replace(append(), idempotency_key=text) for text in ("-1", " 0", "\u0660", str(10**18))),
            replace(head(), tool="HEAD"),
            replace(head(), arguments=b""),
            replace(close(), idempotency_key="0"),
        )
    ),
]


@pytest.mark.parametrize(("events", "line"), ROWS)
def test_the_first_row_that_fits_answers(events, line):
    decision = decide(Partition(PARAMETERS), *events)
    body = events[-1].arguments if line.startswith(b"ENTERED") else None
    assert decision.payload == line + b" 100 4\n" + (body or b"")
    assert (decision.verdict, decision.reason, decision.status) == (Verdict.UNRECOGNIZED, Reason.NONE, None)
    assert (parse_ledger_response(decision).name, parse_ledger_response(decision).body) == ("a", body)


@pytest.mark.parametrize(
    "event", [append(name=""), append(name="x" * 249), replace(append(), max_epochs=1), replace(append(), call_id="a")]
)
def test_a_tool_call_that_is_nearly_a_request_is_malformed(event):
    decision = decide(Partition(PARAMETERS), event)
    assert (decision.reason, is_ledger_decision(decision)) == (Reason.MALFORMED, False)


def test_older_rules_reject_a_request():
    decision = decide(Partition(Parameters(rules_version=2)), append())
    assert (decision.reason, is_ledger_decision(decision), parse_ledger_response(decision)) == (
        Reason.MALFORMED,
        True,
        None,
    )


def test_a_call_may_have_the_call_id_of_a_ledger():
    partition = Partition(Parameters())
    opened = decide(partition, append(), call(call_id="~ledger/a"))
    assert (opened.verdict, is_ledger_decision(opened)) == (Verdict.OPEN, False)
    assert parse_ledger_response(decide(partition, append())).state.entry_count == 2
    assert partition.calls.keys() == {KEY, "~ledger/a"}


def test_the_record_does_not_grow():
    partition = Partition(Parameters())
    commit(partition, *(append(bytes(1_000), event_id="e" * 1_000 + str(i)) for i in range(300)))
    assert len(encode_record(partition.calls[KEY])) < 150


@pytest.mark.parametrize(
    ("later", "last_ms"),
    [
        (head(), 110),
        (append(expect=0), 110),
        (append(event_id="first"), 110),
        (append(), 150),
        (close(), 150),
        (head(1), 151),
        (close(7), 157),
    ],
)
def test_only_a_change_or_a_head_with_keep_ms_prolongs(later, last_ms):
    partition = Partition(PARAMETERS)
    commit(partition, append(keep_ms=10, event_id="first"))
    commit(partition, later, at_ms=50)
    assert commit(partition, head(), at_ms=last_ms) == []
    assert commit(partition, head(), at_ms=last_ms + 1) == [KEY]
    assert not partition.calls


def test_the_longest_keep_ms_counts_also_after_a_start():
    partition = Partition(PARAMETERS)
    commit(partition, append(keep_ms=1_000), append())
    commit(partition, append(), call(arguments=None), result(1, incarnation=3, payload=b""), at_ms=1)
    started = Partition(PARAMETERS, partition.seq, partition.stream_time_ms)
    started.load(partition.calls.values())
    assert commit(started, head(), at_ms=1_100) == ["7"]
    assert commit(started, head(), at_ms=1_101) == [KEY]


@pytest.mark.parametrize("undone", [head(), append(keep_ms=10_000), append(name="b")])
def test_an_undone_transaction_neither_forgets_nor_prolongs(undone):
    partition = Partition(PARAMETERS)
    commit(partition, append())
    decide(partition, undone, at_ms=500)
    partition.end_transaction(None)
    partition.abort()
    assert list(partition.calls) == [KEY]
    assert commit(partition, head(), at_ms=101) == [KEY]
    assert commit(partition, head(), at_ms=20_000) == []


def test_a_ledger_that_is_taken_up_counts_on_and_is_forgotten_in_time():
    earlier, partition = Partition(PARAMETERS), Partition(PARAMETERS)
    commit(earlier, append(), append())
    partition.restore_ledger(replace(earlier.calls[KEY], closed_at_ms=None))
    commit(partition, append(expect=2), at_ms=10)
    assert partition.calls[KEY].live_epoch == 3
    assert commit(partition, head(), at_ms=111) == [KEY]


def test_a_store_forgets_calls_behind_a_long_kept_ledger_and_holds_one_time_for_it():
    store, partition, archive = MemoryStore(), Partition(PARAMETERS), MemoryArchive()
    archive.say(head())
    table = StoredTable(0, store, OutputDecoder(NoLookup()))
    partition.attach_closed_store(table)

    def stored(*events, at_ms):
        decide(partition, *events, at_ms=at_ms)
        ended = partition.end_transaction(None)
        write_to_store(table, ended, archive.decisions()[0].checkpoint, None)
        partition.commit()
        return ended.expired

    for at_ms in (1_000, 1_001, 1_002):
        stored(append(keep_ms=10**6), at_ms=at_ms)
    stored(head(), at_ms=1_500)
    stored(call(arguments=None, occurred_at_ms=2_000), result(1, incarnation=4, payload=b""), at_ms=2_000)
    assert (table.closed_count, partition.calls) == (1, {})
    assert stored(head(), at_ms=2_101) == ["7"]
    assert (table.closed_count, sum(key[4:5] == b"t" for key in store.values)) == (0, 1)
    assert stored(head(), at_ms=10**6 + 1_103) == [KEY]
    assert (table.closed_count, len(store.values)) == (0, 1)


@pytest.mark.parametrize(
    ("first", "wrong", "said"),
    [
        (append(), {"incarnation": 9}, "incarnation"),
        (append(), {"live_epoch": 3}, "entries"),
        (append(), {"commit_seq": 1}, "entries"),
        (close(), {"settled_epoch": None}, "closed"),
    ],
)
def test_a_step_that_breaks_a_ledger_stops_the_partition(first, wrong, said):
    at = Input("tool-calls", 0, 0, 0, "")
    before = fold_ledger(None, first, at, 1, PARAMETERS, 3)[0]
    after, decision = fold_ledger(before, first, at, 2, PARAMETERS, 3)
    check_ledger_step(before, after, decision)
    with pytest.raises(InvariantError, match=said):
        check_ledger_step(before, replace(after, **wrong), decision)


def test_a_decision_about_a_ledger_that_speaks_of_a_call_stops_the_partition():
    after, decision = fold_ledger(None, append(), Input("tool-calls", 0, 0, 0, ""), 1, PARAMETERS, 3)
    with pytest.raises(InvariantError, match="has call-only fields set"):
        check_ledger_step(None, after, replace(decision, call_seq=1))


@pytest.mark.parametrize("payload", [b"ENTERED 0\n", b"SOMETHING 0 1 open 0 100 4\n", b"\xff"])
def test_a_damaged_decision_is_no_answer(payload):
    assert parse_ledger_response(replace(decide(Partition(PARAMETERS), append()), payload=payload)) is None


# ---- the audit --------------------------------------------------------------------------------------------------


def log_with_a_ledger(**parameters):
    archive = MemoryArchive(Parameters(**parameters))
    archive.say(call(occurred_at_ms=archive.now_ms), append(b"first"))
    archive.say(result(1), append(b"second"), head())
    return archive


@pytest.mark.parametrize("rules_version", [2, 3])
def test_the_audit_counts_no_request_as_a_call_or_a_rejection(rules_version):
    archive = log_with_a_ledger(rules_version=rules_version)
    proof = prove(archive)
    assert (proof.findings, proof.refolded, proof.table_calls) == ([], 5, 1)
    assert (proof.counts["calls"], proof.counts["rejections"]) == (1, 0)
    changed = what_if(archive, Change(retention_ms=10**6))
    assert (changed.decisions, changed.calls, changed.differing) == (2, 1, [])
    naive = last_writer_wins(archive)
    assert (naive.decisions, naive.calls) == (2, 1)


def test_the_audit_finds_a_forged_entry_although_the_chain_fits():
    archive = log_with_a_ledger()
    archive.edit(3, payload=archive.decisions()[3].payload.replace(b"second", b"forged"))
    archive.seal()
    (finding,) = prove(archive).findings
    assert (finding.kind, finding.call_id, finding.field) == (FindingKind.REFOLD, "~ledger/a", "payload")
    assert "forged" not in str(finding)


def test_the_audit_finds_a_table_that_lacks_a_ledger():
    archive = log_with_a_ledger()
    archive.topics[TABLE] = [record for record in archive.topics[TABLE] if record.key != KEY.encode()]
    assert [finding.kind for finding in prove(archive).findings] == [FindingKind.TABLE]


def test_a_ledger_with_deleted_requests_is_not_folded_until_it_begins_anew():
    archive = log_with_a_ledger(retention_ms=1_000)
    del archive.topics[NAMES[0]][:2]
    proof = prove(archive)
    assert (proof.findings, proof.refolded) == ([], 0)
    archive.now_ms += 2_000
    archive.say(head())
    archive.say(append(), append())
    proof = prove(archive)
    assert (proof.findings, proof.refolded) == ([], 2)


def test_each_name_gets_a_ledger_of_its_own_that_fits_into_a_call_id():
    fits = "n" * MAX_NAME_BYTES
    names = [fits, fits + "a", fits + "b", shorten_ledger_name(fits + "a"), "é" * MAX_NAME_BYTES, "a\0b", "a\0c"]
    shortened = [shorten_ledger_name(name) for name in names]
    assert (shortened[0], len(set(shortened))) == (fits, len(names))
    assert all(len(name.encode()) <= MAX_NAME_BYTES and "\0" not in name for name in shortened)
