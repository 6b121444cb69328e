"""`epochfence audit verify` over logs in memory: what a person reads and a script gets, sound or damaged."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace

import pytest

from epochfence.audit.unreplayable_calls import UnreplayableCalls
from epochfence.audit.verification.findings import FindingKind
from epochfence.audit.verification.verifier import prove
from epochfence.log.interface import TABLE_MAX_LAG, LogRecord
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Dispatch
from epochfence.protocol.vocabulary import Cause, Orphans, Reason, Verdict
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    FRAME_BYTES,
    SINGLE_OBJECT_MAGIC,
    OutputDecoder,
    encode_checkpoint,
    encode_event,
    encode_record,
)
from epochfence.wire.data_files import read_schema_text
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import DECISIONS, NAMES, TABLE, MemoryArchive
from tests.support.processes.audit_verb import Said, run_audit

CALLS, TIMEOUTS, RESULTS, COMPENSATIONS = NAMES
S, T, C, R = range(4)
"""Of the ghost write's decisions, in the order in which they were made."""


Verify = Callable[..., Said]


class Forgetful:
    """Knows the schema of a result under every name, for as long as it knows anything."""

    knows = True

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        return read_schema_text("result") if self.knows else None

    def by_registry_id(self, schema_id: int) -> str | None:
        return read_schema_text("result") if self.knows else None


@pytest.fixture
def verify(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Verify:
    def run(archive: MemoryArchive, *options: str) -> Said:
        return run_audit(monkeypatch, capfd, archive, "verify", *options)

    return run


def ghost_write() -> MemoryArchive:
    """Call 7: opened, fenced, compensated; then its success comes late."""
    archive = MemoryArchive()
    for event in (_now(archive), timeout(1), compensation(2, execution_id="c"), result(1, execution_id="r")):
        archive.say(event)
    return archive


def _now(archive: MemoryArchive, call_id: str = "7"):  # type: ignore[no-untyped-def]
    return call(call_id=call_id, occurred_at_ms=archive.now_ms)


def test_a_sound_log(verify: Verify) -> None:
    said = verify(ghost_write())
    assert (said.code, said.err) == (0, "")
    lines = said.out.splitlines()
    assert lines[0] == "m.*: 4 decisions in 4 transactions, 4 inputs, 1 calls"
    assert "decided again 4 events; compared 1 records of the epoch table" in lines
    assert "  yes  the epoch table is what the fold makes of the decisions" in lines
    assert lines[-1] == "VERIFIED"
    assert [line for line in lines if len(line) > 100] == []


def test_nothing_decided_yet_is_said(verify: Verify) -> None:
    said = verify(MemoryArchive())
    assert (said.code, said.out.splitlines()[-1]) == (0, "nothing is decided yet")


def test_json_is_one_object(verify: Verify) -> None:
    archive = ghost_write()
    archive.edit(R, reason=Reason.DUPLICATE)
    said = verify(archive, "--json")
    assert said.code == 4
    found = json.loads(said.out)
    assert found["holds"] is False
    first = found["findings"][0]
    assert {name: first[name] for name in ("kind", "topic", "partition", "offset", "seq", "call_id")} == {
        "kind": "REFOLD",
        "topic": DECISIONS,
        "partition": 0,
        "offset": 3,
        "seq": 4,
        "call_id": "7",
    }
    assert (first["field"], first["logged"], first["computed"]) == ("reason", "DUPLICATE", "STALE_EPOCH")


def test_a_partition_that_is_not_there(verify: Verify) -> None:
    said = verify(ghost_write(), "--partition", "1")
    assert (said.code, said.out) == (2, "")
    assert said.err == "epochfence: there is no partition 1 to verify: there are 0\n"


# ---- damage, each kind by its words -----------------------------------------------------------------------------


def _remove_decision(archive: MemoryArchive) -> None:
    del archive.topics[DECISIONS][T]


def _lose_the_newest_decision(archive: MemoryArchive) -> None:
    del archive.topics[DECISIONS][R]


def _double_decision(archive: MemoryArchive) -> None:
    archive.topics[DECISIONS].append(archive.topics[DECISIONS][T]._replace(offset=99))


def _swap_decisions(archive: MemoryArchive) -> None:
    first, second = archive.topics[DECISIONS][T], archive.topics[DECISIONS][C]
    archive.topics[DECISIONS][T : C + 1] = [second._replace(offset=T), first._replace(offset=C)]


def _forge_a_commit(archive: MemoryArchive) -> None:
    archive.edit(R, verdict=Verdict.COMMIT, reason=Reason.NONE, committed_epoch=1, orphaned_effect=False)


def _forge_a_dispatch(archive: MemoryArchive) -> None:
    def forged(dispatch: Dispatch | None) -> Dispatch:
        assert dispatch is not None
        return replace(dispatch, arguments=b"seat 99")

    archive.rewrite(T, lambda decision: replace(decision, dispatch=forged(decision.dispatch)))


def _rewrite_an_input(archive: MemoryArchive) -> None:
    other = MemoryArchive()
    other.say(replace(_now(other), source="somebody else"))
    archive.topics[CALLS][0] = archive.topics[CALLS][0]._replace(value=other.topics[CALLS][0].value)


def _edit_checkpoint(**fields: object) -> Callable[[MemoryArchive], None]:
    def edit(archive: MemoryArchive) -> None:
        def edited(point: Checkpoint | None) -> Checkpoint:
            assert point is not None
            return replace(point, **fields)  # type: ignore[arg-type]

        archive.rewrite(R, lambda decision: replace(decision, checkpoint=edited(decision.checkpoint)))

    return edit


def _tear(archive: MemoryArchive) -> None:
    archive.edit(R, checkpoint=None)


def _no_decision(archive: MemoryArchive) -> None:
    archive.topics[DECISIONS].append(archive.topics[DECISIONS][R]._replace(offset=50, value=b"nonsense"))


def _truncate_an_input(archive: MemoryArchive) -> None:
    archive.topics[RESULTS].clear()


def _edit_the_table(archive: MemoryArchive) -> None:
    rows = archive.topics[TABLE]
    index = max(n for n, row in enumerate(rows) if row.key == b"7")
    record = OutputDecoder(archive.lookup).decode_record(rows[index].value)
    rows[index] = rows[index]._replace(value=encode_record(replace(record, live_epoch=3)))


def _drop_from_the_table(archive: MemoryArchive) -> None:
    archive.topics[TABLE].append(LogRecord(99, 0, b"7", None))


def _add_to_the_table(archive: MemoryArchive) -> None:
    row = next(row for row in archive.topics[TABLE] if row.key == b"7")
    archive.topics[TABLE].append(row._replace(offset=99, key=b"8"))


def _nonsense_in_the_table(archive: MemoryArchive) -> None:
    archive.topics[TABLE].append(LogRecord(99, 0, b"7", b"nonsense"))


def _nonsense_for_the_tables_checkpoint(archive: MemoryArchive) -> None:
    archive.topics[TABLE].append(LogRecord(99, 0, CHECKPOINT_KEY, b"nonsense"))


def _forge_an_event_id(archive: MemoryArchive) -> None:
    archive.edit(R, input=replace(archive.decisions()[R].input, event_id="forged"))
    archive.seal()


def _forge_whose_poison_it_was(archive: MemoryArchive) -> None:
    archive.say(b"poison")
    archive.edit(-1, call_id="8")
    archive.seal()


def _answer_what_is_not_there(offset: int) -> Callable[[MemoryArchive], None]:
    def answer(archive: MemoryArchive) -> None:
        archive.edit(T, input=replace(archive.decisions()[T].input, offset=offset))
        archive.seal()

    return answer


def _hold_stream_time_back(archive: MemoryArchive) -> None:
    def held(point: Checkpoint | None) -> Checkpoint:
        assert point is not None
        return replace(point, stream_time_ms=point.stream_time_ms - 1)

    archive.rewrite(T, lambda decision: replace(decision, checkpoint=held(decision.checkpoint)))


def _make_an_input_anew(archive: MemoryArchive) -> None:
    archive.facts = archive.facts._replace(input_topic_ids=("id-m.tool-calls", "id-m.timeouts", "new", "id"))
    archive.topics[RESULTS].clear()


def _lose_the_end_of_the_table(archive: MemoryArchive) -> None:
    archive.say(*[b"?"] * TABLE_MAX_LAG)
    _leave_the_table_behind(archive)


def _leave_the_table_behind(archive: MemoryArchive) -> None:
    stands = [n for n, row in enumerate(archive.topics[TABLE]) if row.key == CHECKPOINT_KEY and row.value]
    del archive.topics[TABLE][stands[C] + 1 :]


def _stand_at(seq: int) -> Callable[[MemoryArchive], None]:
    def stand(archive: MemoryArchive) -> None:
        row = archive.topics[TABLE][-1]
        point = replace(OutputDecoder(archive.lookup).decode_checkpoint(row.value), seq=seq)
        archive.topics[TABLE][-1] = row._replace(value=encode_checkpoint(point))

    return stand


def _answer_early_and_stand_within_a_transaction(archive: MemoryArchive) -> None:
    archive.say(_now(archive, "8"), timeout(1, call_id="8"), compensation(2, call_id="8", incarnation=1))
    _stand_at(6)(archive)


def _lose_every_decision(archive: MemoryArchive) -> None:
    archive.topics[DECISIONS].clear()
    archive.topics[TABLE] = [row for row in archive.topics[TABLE] if row.key != CHECKPOINT_KEY]


D = "m.decisions[0]@"
DAMAGE = [
    (_remove_decision, f"SEQ_GAP {D}2 (call '7', seq 3): seq 3 where 2 should be. seq: logged 3, computed 2"),
    (_lose_the_newest_decision, "TABLE m.epoch-table[0]: it is ahead of the last decision"),
    (_swap_decisions, f"SEQ_GAP {D}1 (call '7', seq 3)"),
    (_forge_a_commit, f"REFOLD {D}3 (call '7', seq 4): verdict: the log says COMMIT, the fold REJECT"),
    (_forge_a_dispatch, f"REFOLD {D}1 (call '7', seq 2): dispatch.arguments: the log says 7 bytes, the fold other 7"),
    (_rewrite_an_input, f"INPUTS_CHAIN {D}0 (call '7', seq 1): it breaks in the transaction of seq 1 to 1"),
    (_edit_checkpoint(stream_time_ms=5), f"CHECKPOINT {D}3 (call '7', seq 4): it states another stream time"),
    (_edit_checkpoint(partition_count=8), "partition_count: logged 8, computed 1"),
    (_edit_checkpoint(retention_ms=5), "with the same seq. retention_ms: logged 86400000, computed 5"),
    (_edit_checkpoint(inputs=()), "it is of other inputs. inputs: logged (), computed ('m.tool-calls', "),
    (_no_decision, f"NOT_A_DECISION {D}50: neither single-object nor Confluent framing"),
    (_truncate_an_input, f"MISSING_INPUT {D}3 (call '7', seq 4): it answers m.results@0, where there is no record"),
    (
        _edit_the_table,
        "TABLE m.epoch-table[0] (call '7'): the table differs from the fold. live_epoch: logged 3, computed 2",
    ),
    (_drop_from_the_table, "TABLE m.epoch-table[0] (call '7'): the table lacks this call"),
    (_add_to_the_table, "TABLE m.epoch-table[0] (call '8'): the table has a call that the fold does not have"),
    (_nonsense_in_the_table, "TABLE m.epoch-table[0] (call '7'): its record cannot be read"),
    (_nonsense_for_the_tables_checkpoint, "TABLE m.epoch-table[0]: its checkpoint cannot be read"),
    (_forge_an_event_id, f"REFOLD {D}3 (call '7', seq 4): input.event_id: the log says forged, the fold a"),
    (_forge_whose_poison_it_was, f"REFOLD {D}4 (call '8', seq 5): call_id: the log says 8, the fold 7"),
    (_answer_what_is_not_there(9), f"{D}1 (call '7', seq 2): it answers m.timeouts@9, where there is no record"),
    (_answer_what_is_not_there(9), "input.offset: logged 9, computed 0"),
    (_answer_what_is_not_there(-1), "it answers m.timeouts@-1, where there is no record. input.offset: logged -1"),
    (_hold_stream_time_back, f"CHECKPOINT {D}1 (call '7', seq 2): it states another stream time than its inputs give"),
    (_make_an_input_anew, f"{D}0 (call '7', seq 1): m.results is not the topic that was decided: it was deleted and"),
    (_lose_the_end_of_the_table, "TABLE m.epoch-table[0]: it is behind the last decision"),
    (_stand_at(-1), "TABLE m.epoch-table[0]: no transaction ends at its seq. seq: logged -1"),
    (_answer_early_and_stand_within_a_transaction, "TABLE m.epoch-table[0]: no transaction ends at its seq"),
    (_lose_every_decision, "TABLE m.epoch-table[0]: it has calls, but there is no decision: decisions were lost"),
]


@pytest.mark.parametrize(("damage", "words"), DAMAGE)
def test_damage_is_exit_code_4_and_a_sentence_that_names_the_place(
    damage: Callable[[MemoryArchive], None], words: str, verify: Verify
) -> None:
    archive = ghost_write()
    damage(archive)
    said = verify(archive)
    assert said.code == 4
    (line,) = said.err.splitlines()
    assert line.startswith("epochfence: the log contradicts itself. First place: ")
    assert words in line
    assert "WRONG " in said.out
    assert "VERIFIED" not in said.out
    assert "seat" not in said.out + said.err


def test_decisions_that_no_checkpoint_seals_are_named_and_the_log_holds(verify: Verify) -> None:
    archive = ghost_write()
    _double_decision(archive)
    said = verify(archive)
    assert (said.code, said.err) == (0, "")
    where = "decisions[0] from offset 99 to 99: 1 decisions, seq 2 to 2, which no checkpoint seals"
    assert f"VOID {where}" in said.out.splitlines()


def test_a_table_that_a_late_commit_has_shown_before_its_decisions_is_not_compared(verify: Verify) -> None:
    archive = ghost_write()
    _tear(archive)
    said = verify(archive)
    assert said.code == 1
    assert "m.epoch-table[0] ends at seq 4, which no sealed decision has: the next start builds it again" in said.err


def test_a_table_that_lacks_the_last_decisions_is_no_damage(verify: Verify) -> None:
    """A processor that was killed leaves it so, and the next start completes it."""
    archive = ghost_write()
    _leave_the_table_behind(archive)
    said = verify(archive)
    assert (said.code, said.err) == (0, "")
    assert "compared 1 records of the epoch table" in said.out


def test_control_characters_in_an_id_are_escaped(verify: Verify) -> None:
    archive = MemoryArchive()
    archive.say(_now(archive, "\x1b[2Jevil"))
    archive.edit(0, live_epoch=2)
    said = verify(archive)
    assert said.code == 4
    assert "\x1b" not in said.out + said.err


def test_decisions_of_newer_rules_are_left_to_a_newer_version(verify: Verify) -> None:
    archive = ghost_write()
    archive.edit(C, rules_version=5)
    said = verify(archive)
    assert (said.code, said.out) == (2, "")
    assert f"{D}2 was decided under rules_version 5, but this version supports up to 4" in said.err


@pytest.mark.parametrize("decided_at_ms", [0, -1, 2**62])
def test_when_it_was_decided_is_advisory(decided_at_ms: int, verify: Verify) -> None:
    archive = ghost_write()
    for index in (S, T, C, R):
        archive.edit(index, decided_at_ms=decided_at_ms)
    assert verify(archive).code == 0


def test_parameters_that_a_checkpoint_changes_are_told_since_no_chain_runs_over_it(verify: Verify) -> None:
    archive = ghost_write()
    point = archive.decisions()[T].checkpoint
    assert point is not None
    archive.edit(T, checkpoint=replace(point, retention_ms=7_000_000))
    said = verify(archive)
    assert said.code == 0
    assert "parameters after seq 2 of partition 0: retention_ms 7,000,000, max_body_bytes 262,144" in said.out
    told = json.loads(verify(archive, "--json").out)["parameter_changes"]
    assert [(one["seq"], one["retention_ms"]) for one in told] == [(2, 7_000_000), (3, 86_400_000)]


# ---- what is no damage ------------------------------------------------------------------------------------------


def test_undecided_inputs_are_counted_and_are_no_failure(verify: Verify) -> None:
    archive = ghost_write()
    archive.say_undecided(result(1))
    archive.say_undecided(timeout(2))
    said = verify(archive)
    assert said.code == 0
    assert "not decided yet 2 inputs" in said.out
    assert prove(archive).findings_by_kind[FindingKind.UNDECIDED_INPUT] == 2  # at rest it would be one


def test_a_record_below_the_checkpoint_that_nobody_decided_is_damage(verify: Verify) -> None:
    archive = ghost_write()
    archive.say(result(1, execution_id="r2"))
    archive.say(timeout(1))
    del archive.topics[DECISIONS][4]
    said = verify(archive)
    assert said.code == 4
    assert "UNDECIDED_INPUT m.results[0]@1: no decision answers it" in said.out


def test_how_far_the_order_departs_from_broker_time(verify: Verify) -> None:
    archive = MemoryArchive()
    archive.say(_now(archive))
    archive.say(timeout(1))
    record = archive.topics[TIMEOUTS][0]
    archive.topics[TIMEOUTS][0] = record._replace(timestamp_ms=record.timestamp_ms - 27)
    archive.rewrite(1, lambda d: replace(d, input=replace(d.input, timestamp_ms=d.input.timestamp_ms - 27)))
    assert "not in the order of the broker's clock 1 decisions, by up to 7 ms" in verify(archive).out


def test_an_answer_before_the_committed_decision_is_reported_but_the_log_is_not_blamed(verify: Verify) -> None:
    archive = MemoryArchive()
    archive.say(_now(archive), timeout(1), compensation(2))  # one transaction: nothing was released before the answer
    said = verify(archive)
    assert said.code == 1
    assert "  NO   every accepted answer was released by a decision committed before it" in said.out
    assert "but shows 1 accepted answer sent before the releasing decision" in said.err
    assert f"ANSWERED_EARLY {D}2 (call '7', seq 3): COMPENSATE of epoch 2 was released at" in said.err
    archive.edit(2, call_seq=9)
    assert verify(archive).code == 4


def test_a_table_that_is_being_rebuilt_is_not_passed_off_as_verified(verify: Verify) -> None:
    archive = ghost_write()
    archive.topics[TABLE].clear()
    said = verify(archive)
    assert said.code == 1
    assert "  part the epoch table is what the fold makes of the decisions" in said.out
    assert "a part could not be verified: m.epoch-table[0] has no checkpoint" in said.err


def test_a_log_whose_decisions_were_all_deleted_is_not_passed_off_as_new(verify: Verify) -> None:
    archive = ghost_write()
    archive.delete_decisions(before=4)
    archive.topics[TABLE].clear()
    said = verify(archive)
    assert (said.code, said.out.splitlines()[-1]) == (1, "VERIFIED IN PART")
    assert "m.decisions[0] has no decision left: all before offset 4 were deleted" in said.err


@pytest.mark.parametrize("header", [SINGLE_OBJECT_MAGIC + bytes(8), b"\0\0\0\0\7"])
def test_an_input_whose_schema_is_known_nowhere_any_more_is_no_contradiction(header: bytes, verify: Verify) -> None:
    lookup = Forgetful()
    archive = MemoryArchive(lookup=lookup)
    archive.say(_now(archive))
    archive.say(header + encode_event(result(1))[FRAME_BYTES:])
    archive.say(timeout(1))
    assert verify(archive).code == 0
    lookup.knows = False
    said = verify(archive)
    assert said.code == 1
    assert "the schemas of 1 inputs cannot be found any more" in said.err
    archive.edit(1, call_seq=7)
    assert verify(archive).code == 4


# ---- inputs that were deleted -----------------------------------------------------------------------------------


def _two_lives(archive: MemoryArchive) -> None:
    """Call 7 is opened and committed, forgotten, opened again."""
    archive.say(_now(archive))
    archive.say(result(1))
    for number in range(8):
        archive.say(result(1, call_id="8", execution_id=str(number)))
    archive.say(_now(archive))
    archive.say(result(1, incarnation=1))


def test_inputs_that_were_deleted_leave_the_decisions_chain_to_be_checked(verify: Verify) -> None:
    archive = MemoryArchive(Parameters(retention_ms=50))
    _two_lives(archive)
    assert verify(archive).code == 0
    del archive.topics[CALLS][:1]
    said = verify(archive)
    assert said.code == 1
    assert "  yes  seq has no gap, nor has call_seq within a call" in said.out
    assert "  part the fold, run again over the inputs, repeats every decision" in said.out
    assert "the inputs of 1 decisions were deleted, so 1 calls were not folded again" in said.out
    assert "decided again 10 events" in said.out  # the first life is not, the second is
    assert said.out.splitlines()[-1] == "VERIFIED IN PART"


@pytest.mark.parametrize("change", [{"reason": Reason.CLOSED}, {"call_seq": 7}])
def test_damage_beside_deleted_inputs_is_found(change: dict[str, object], verify: Verify) -> None:
    archive = MemoryArchive(Parameters(retention_ms=50))
    _two_lives(archive)
    del archive.topics[CALLS][:1]
    archive.edit(1, **change)
    said = verify(archive)
    assert said.code == 4
    assert "DECISIONS_CHAIN" in said.out


def _lives(archive: MemoryArchive) -> None:
    """Twenty call_ids, thrice each: committed, unsettled by a late success, raised again, and settled or not."""
    for number in range(60):
        name = str(number % 20)
        orphans = Orphans.COMPENSATE if number % 2 else Orphans.REPORT
        epochs = 2 if number % 8 == 3 else 8  # with two there is none left for a clean-up: it stays unsettled
        archive.say(call(call_id=name, occurred_at_ms=archive.now_ms, orphans=orphans, max_epochs=epochs))
        archive.say(timeout(1, call_id=name))
        archive.say(compensation(2, call_id=name, incarnation=number))
        archive.say(result(1, call_id=name, incarnation=number))
        if number % 4 == 1:
            archive.say(compensation(3, call_id=name, incarnation=number, execution_id="y"))
            archive.say(timeout(3, Cause.OPERATOR, call_id=name))


@pytest.mark.parametrize("topic", NAMES)
@pytest.mark.parametrize("kept", [0.0, 0.3, 0.9])
def test_wherever_an_input_was_cut_off_a_sound_log_is_not_called_damaged(topic: str, kept: float) -> None:
    archive = MemoryArchive(Parameters(retention_ms=150))
    _lives(archive)
    assert prove(archive).complete
    del archive.topics[topic][: max(1, int(len(archive.topics[topic]) * (1 - kept)) - 1)]
    proof = prove(archive)
    assert proof.findings == []
    assert not proof.complete


@pytest.mark.interpreted
@pytest.mark.parametrize("topics", [(TIMEOUTS, RESULTS, COMPENSATIONS), (RESULTS,)])
@pytest.mark.parametrize("retention_ms", range(560, 680, 10))
def test_calls_that_cannot_be_folded_are_forgotten_as_the_processor_does(
    retention_ms: int, topics: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    used: list[UnreplayableCalls] = []
    monkeypatch.setattr(
        "epochfence.audit.verification.replay.UnreplayableCalls",
        lambda _: used.append(UnreplayableCalls()) or used[-1],
    )
    archive = MemoryArchive(Parameters(retention_ms=retention_ms))
    _lives(archive)
    for topic in topics:
        del archive.topics[topic][:-1]
    assert prove(archive).holds
    names = [str(n) for n in range(19)]  # the last one has all its inputs
    remembered = [name for name in names if _is_in_the_table(archive, name)]
    assert 5 < len(remembered) < 19
    assert [name for name in names if name in used[0]] == remembered


def _is_in_the_table(archive: MemoryArchive, call_id: str) -> bool:
    return [row.value for row in archive.topics[TABLE] if row.key == call_id.encode()][-1] is not None
