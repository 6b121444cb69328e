"""Repairs on a log in memory: what is refused becomes a log that starts, and says for ever what was done to it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from epochfence.audit.verification.findings import CLAIMS, FindingKind
from epochfence.audit.verification.verifier import prove
from epochfence.engine.process.assignment import split_table_rewrite
from epochfence.engine.startup_recovery import Recovery, RecoveryResult
from epochfence.engine.task import PartitionTask
from epochfence.errors import LogError
from epochfence.log.interface import TopicLayout
from epochfence.operations.repair import DeletedInputs, RepairPlan, RepairPlanner
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType, Reason, Verdict
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    DecisionEncoder,
    NoLookup,
    build_event_decoders,
    encode_checkpoint,
    encode_event,
    encode_record,
)
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.independent.checker import check_log
from tests.support.logs.builders import Log as OneCall
from tests.support.logs.builders import call, result, timeout
from tests.support.logs.gapped_log import OUTPUTS, GappedLog, Seen
from tests.support.logs.memory_log import FACTS

NOW_MS = 5_000
CALLS, TIMEOUTS, RESULTS, _ = FACTS.input_topics
NO_GROUP = (0, 0, 0, 0)


def start(log: GappedLog) -> RecoveryResult:
    return Recovery(0, log, FACTS, Parameters(), build_event_decoders(NoLookup()), OUTPUTS, NO_GROUP, group_seq=0).run()


def decide(log: GappedLog) -> None:
    """What a processor does from here on: it decides all that it has not decided."""
    recovered = start(log)
    task = PartitionTask(0, FACTS, Parameters(), build_event_decoders(NoLookup()), recovered.state)
    for number, topic in enumerate(FACTS.input_topics):
        for record in log.read(topic, task.next_offsets[number], log.end_offsets[topic]):
            task.merge.offer(number, record.timestamp_ms, record.offset, record.key, record.value)
        task.merge.mark_end(number)
    task.decide(1_000, NOW_MS, log)
    task.seal(NOW_MS, log)
    log.commit()


def a_log() -> GappedLog:
    """Three calls, two of them timed out, decided; then two more and a result, not decided."""
    log = GappedLog()
    for number in range(3):
        log.append(CALLS, number, number, b"%d" % number, encode_event(call(call_id=str(number))))
    for number in range(2):
        log.append(TIMEOUTS, number, 10 + number, b"%d" % number, encode_event(timeout(1, call_id=str(number))))
    decide(log)
    for number in range(3, 5):
        log.append(CALLS, number, 20 + number, b"%d" % number, encode_event(call(call_id=str(number))))
    log.append(RESULTS, 0, 30, b"2", encode_event(result(1, call_id="2", incarnation=2)))
    return log


def plan_for(
    log: GappedLog, facts: TopicLayout = FACTS, group: tuple[int, ...] = NO_GROUP, named_seq: int | None = None
) -> RepairPlan:
    return RepairPlanner(facts, Parameters(), build_event_decoders(NoLookup()), OUTPUTS).plan(0, log, group, named_seq)


def do(log: GappedLog, plan: RepairPlan, crash_after: int | None = None) -> list[list[int]]:
    planner = RepairPlanner(FACTS, Parameters(), build_event_decoders(NoLookup()), OUTPUTS)
    offsets = []
    for count, next_offsets in enumerate(planner.write_transactions(plan, log, NOW_MS, log), 1):
        log.commit()
        offsets.append(next_offsets)
        if count == crash_after:
            break
    return offsets


def sound(log: GappedLog) -> dict[str, int]:
    report = check_log(log.as_checked())
    assert report.ok, str(report)
    return dict(report.counts)


# ---- nothing to repair --------------------------------------------------------------------------------------------


def test_where_nothing_is_refused_nothing_is_done() -> None:
    log = a_log()
    plan = plan_for(log, group=(3, 2, 0, 0))
    assert (plan.is_needed, plan.unrepairable_reason) == (False, None)
    assert plan.describe() == ["nothing to repair"]


# ---- a gap --------------------------------------------------------------------------------------------------------


def test_a_gap_is_refused_then_accepted_and_named_and_what_lies_behind_it_is_decided() -> None:
    log = a_log()
    log.delete(CALLS, 3, 3)
    with pytest.raises(LogError, match=r"tool-calls\[0\]: the records from offset 3 to 3 are gone.*epochfence repair"):
        start(log)
    plan = plan_for(log)
    assert plan.gaps == [DeletedInputs(CALLS, 3, 3)]
    assert "tool-calls from offset 3 to 3 are lost" in plan.describe()[0]
    before = len(log.decisions())
    assert do(log, plan) == [[4, 2, 0, 0]]
    (said,) = log.decisions()[before:]
    assert (said.verdict, said.reason, said.event, said.call_id) == (
        Verdict.REJECT,
        Reason.REPAIRED,
        EventType.NONE,
        "",
    )
    assert (said.seq, said.input.topic, said.input.offset) == (before + 1, CALLS, 3)
    assert said.checkpoint is not None
    assert [position.next_offset for position in said.checkpoint.inputs] == [4, 2, 0, 0]
    assert not plan_for(log).is_needed
    decide(log)
    counts = sound(log)
    assert counts["repairs"] == 1
    assert counts["verdict COMMIT"] == 1
    assert counts["calls in the table"] == 4


def test_gaps_of_several_inputs_are_one_transaction() -> None:
    log = a_log()
    log.append(TIMEOUTS, 2, 40, b"2", encode_event(timeout(1, call_id="2")))
    log.append(TIMEOUTS, 3, 41, b"2", encode_event(timeout(2, call_id="2")))
    log.delete(CALLS, 3, 4)
    log.delete(TIMEOUTS, 2, 2)
    before = len(log.decisions())
    assert do(log, plan_for(log)) == [[5, 3, 0, 0]]
    said = log.decisions()[before:]
    assert [(one.input.topic, one.input.offset) for one in said] == [(CALLS, 3), (TIMEOUTS, 2)]
    assert [one.checkpoint is None for one in said] == [True, False]
    decide(log)
    assert sound(log)["repairs"] == 2


def test_a_gap_before_the_first_decision() -> None:
    log = GappedLog()
    for number in range(3):
        log.append(CALLS, number, number, b"%d" % number, encode_event(call(call_id=str(number))))
    log.delete(CALLS, 0, 1)
    plan = plan_for(log)
    assert plan.gaps == [DeletedInputs(CALLS, 0, 1)]
    do(log, plan)
    decide(log)
    assert sound(log)["repairs"] == 1
    assert log.decisions()[0].reason is Reason.REPAIRED


def test_a_table_made_anew_is_folded_past_a_repair() -> None:
    log = a_log()
    log.delete(CALLS, 3, 3)
    do(log, plan_for(log))
    decide(log)
    log.topics[FACTS.table_topic].clear()
    log.earliest.clear()  # as if what was decided could still be read
    rewrite = start(log).rewrite
    assert rewrite is not None
    assert set(rewrite.records) == {"0", "1", "2", "4"}


def test_a_repair_that_was_edited_is_seen_by_a_fold_past_it() -> None:
    log = a_log()
    log.delete(CALLS, 3, 3)
    do(log, plan_for(log))
    log.topics[FACTS.table_topic].clear()
    log.earliest.clear()
    edit_the_repair(log, lambda said: replace(said, orphaned_effect=True))
    with pytest.raises(LogError, match="orphaned_effect differs"):
        start(log)


# ---- what an audit says of it ------------------------------------------------------------------------------------


def repaired_log() -> GappedLog:
    log = a_log()
    log.delete(CALLS, 3, 3)
    do(log, plan_for(log))
    decide(log)
    return log


def edit_the_repair(log: GappedLog, change: Callable[[Decision], Decision]) -> None:
    index = next(n for n, said in enumerate(log.decisions()) if said.reason is Reason.REPAIRED)
    said, encoder = change(log.decisions()[index]), DecisionEncoder()
    body = encoder.encode_for_chain(replace(said, decided_at_ms=0, checkpoint=None))
    records = log.topics[FACTS.decisions_topic]
    records[index] = records[index]._replace(
        value=encoder.build_value(body, encoder.encode_trailer(NOW_MS, said.checkpoint))
    )


def test_an_audit_verifies_a_repaired_log_in_part_and_says_what_was_passed_over() -> None:
    proof = prove(Seen(repaired_log()))
    assert proof.holds, proof.findings
    assert not proof.complete
    said = f"0: a repair at seq 6 skipped {CALLS} from offset 3 to 3: these records were deleted before their decision"
    assert any(sentence.startswith(said) for sentence in proof.unverified), proof.unverified
    (claim,) = [claim for claim in CLAIMS if claim.text.startswith("each input record")]
    assert proof.verdict_on(claim) == "part"
    assert proof.departures == 0


def test_an_audit_sees_a_repair_that_passes_over_what_is_there() -> None:
    log = a_log()
    records = list(log.topics[CALLS])
    log.delete(CALLS, 3, 4)
    do(log, plan_for(log))
    log.topics[CALLS], log.earliest[CALLS] = records[4:], 4
    assert prove(Seen(log), at_rest=False).findings_by_kind.keys() == {FindingKind.UNDECIDED_INPUT}
    log.topics[CALLS], log.earliest[CALLS] = records, 0  # as in a backup from before the deletion
    proof = prove(Seen(log), at_rest=False)
    assert proof.holds
    assert ["from offset 3 to 4: they were not deleted here" in part for part in proof.unverified] == [True]


@pytest.mark.parametrize(
    ("change", "kind"),
    [
        (lambda said: replace(said, orphaned_effect=True), FindingKind.REFOLD),
        (lambda said: replace(said, call_id="7"), FindingKind.NOT_A_DECISION),
        (lambda said: replace(said, input=replace(said.input, offset=2)), FindingKind.DOUBLE_DECISION),
        (lambda said: replace(said, input=replace(said.input, offset=4)), FindingKind.CHECKPOINT),
        (lambda said: replace(said, input=replace(said.input, topic="elsewhere")), FindingKind.CHECKPOINT),
    ],
)
def test_an_audit_sees_a_repair_that_was_edited(change: Callable[[Decision], Decision], kind: FindingKind) -> None:
    log = repaired_log()
    edit_the_repair(log, change)
    proof = prove(Seen(log))
    assert kind in proof.findings_by_kind
    assert proof.contradiction is not None


# ---- the table ----------------------------------------------------------------------------------------------------


def no_call_record(log: GappedLog) -> None:
    log.write_table_row(0, b"stranger", b"no call record")
    log.write_table_row(0, b"\xff", b"nor this")
    log.commit()


def no_checkpoint_at_all(log: GappedLog) -> None:
    log.write_table_row(0, CHECKPOINT_KEY, b"\0\0")
    log.commit()


@pytest.mark.parametrize("damage", [no_call_record, no_checkpoint_at_all])
@pytest.mark.parametrize("crash_after", [None, 1])
def test_a_table_that_is_wrong_is_made_anew(damage: Callable[[GappedLog], None], crash_after: int | None) -> None:
    log = a_log()
    damage(log)
    with pytest.raises(LogError, match=r"epoch-table.*epochfence repair"):
        start(log)
    plan = plan_for(log)
    assert plan.rebuilds_table
    assert plan.gaps == []
    before = log.end_offsets[FACTS.decisions_topic]
    offsets = do(log, plan, crash_after)
    assert offsets[0] == [3, 2, 0, 0]
    assert log.end_offsets[FACTS.decisions_topic] == before, "the truth is not touched"
    decide_after_completing(log)
    sound(log)


def decide_after_completing(log: GappedLog) -> None:
    """As a processor does: it completes the table first, where a start says what it lacks."""
    rewrite = start(log).rewrite
    if rewrite is not None:
        for transaction in split_table_rewrite(rewrite):
            for key, value in transaction:
                log.write_table_row(0, key, value)
            log.commit()
    decide(log)


@pytest.mark.parametrize("changes", [{"stream_time_ms": 7}, {"seq": 4}, {"seq": 6}])
def test_a_start_makes_a_table_anew_whose_checkpoint_no_sealed_decision_carries(changes: dict[str, int]) -> None:
    log = a_log()
    value = log.topics[FACTS.table_topic][-1].value
    log.write_table_row(0, b"stranger", encode_record(OneCall(call()).record))
    log.write_table_row(0, CHECKPOINT_KEY, encode_checkpoint(replace(OUTPUTS.decode_checkpoint(value), **changes)))
    log.commit()
    plan = plan_for(log, named_seq=0)
    assert (plan.is_needed, plan.unrepairable_reason) == (False, None)
    assert plan.recovered is not None
    assert plan.recovered.rewrite is not None
    assert plan.recovered.rewrite.records["stranger"] is None
    decide_after_completing(log)
    sound(log)


# ---- what cannot be repaired --------------------------------------------------------------------------------------


def decisions_lost(log: GappedLog) -> None:
    del log.topics[FACTS.decisions_topic][-1]


def decisions_lost_at_a_transactions_end(log: GappedLog) -> None:
    decide(log)
    del log.topics[FACTS.decisions_topic][5:]


def the_table_is_wrong_and_its_inputs_are_gone(log: GappedLog) -> None:
    no_call_record(log)
    log.delete(CALLS, 0, 2)


@pytest.mark.parametrize(
    "damage",
    [
        decisions_lost,
        decisions_lost_at_a_transactions_end,
        the_table_is_wrong_and_its_inputs_are_gone,
    ],
)
@pytest.mark.parametrize("also", [None, no_call_record])
def test_damage_that_cannot_be_repaired_is_refused_even_beside_other_damage(
    damage: Callable[[GappedLog], None], also: Callable[[GappedLog], None] | None
) -> None:
    log = a_log()
    damage(log)
    if also is not None:
        also(log)
    plan = plan_for(log, named_seq=8)
    assert plan.unrepairable_reason is not None
    assert plan.describe() == [f"cannot be repaired: {plan.unrepairable_reason}"]


def test_lost_decisions_are_not_passed_over_with_a_table_that_cannot_be_read() -> None:
    log = a_log()
    decide(log)
    del log.topics[FACTS.decisions_topic][5:]
    no_checkpoint_at_all(log)
    plan = plan_for(log, group=(5, 2, 1, 0))
    assert plan.unrepairable_reason is not None
    assert "the group's offset is 5, but the decisions end at 3" in plan.unrepairable_reason


@pytest.mark.parametrize(
    "facts",
    [
        FACTS._replace(partition_count=2),
        FACTS._replace(decisions_topic_id="another"),
        *(
            FACTS._replace(
                input_topic_ids=tuple("another" if n == m else i for m, i in enumerate(FACTS.input_topic_ids))
            )
            for n in range(len(INPUT_TOPICS))
        ),
    ],
)
def test_other_topics_than_those_that_were_decided_are_never_accepted(facts: TopicLayout) -> None:
    plan = plan_for(a_log(), facts)
    assert plan.unrepairable_reason is not None
    assert "another topic_prefix" in plan.unrepairable_reason or "into new topics" in plan.unrepairable_reason


def test_the_judge_sees_a_repair_that_passes_over_what_is_there() -> None:
    log = a_log()
    kept = [record for record in log.topics[CALLS] if record.offset == 3]
    log.delete(CALLS, 3, 3)
    do(log, plan_for(log))
    log.topics[CALLS] = sorted([*log.topics[CALLS], *kept])
    assert "repair" in check_log(log.as_checked()).kinds()
