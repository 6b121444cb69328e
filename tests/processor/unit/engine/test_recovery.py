"""A start on a log that is not what it was: losses are refused, and a table that nothing dates is rebuilt."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from epochfence.audit.verification.verifier import prove
from epochfence.engine.startup_recovery import Recovery
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.errors import LogError
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import InputPosition
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    DecisionEncoder,
    NoLookup,
    OutputDecoder,
    build_event_decoders,
    encode_event,
    encode_record,
)
from epochfence.wire.routing import is_in_partition
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.logs.builders import Log as OneCall
from tests.support.logs.builders import call, timeout
from tests.support.logs.decided_log import LATE_MS, NO_GROUP, ShortenedLog, decided_log, start
from tests.support.logs.memory_archive import TABLE, MemoryArchive
from tests.support.logs.memory_log import FACTS, MemoryLog


def long_log() -> ShortenedLog:
    """The same, and 199 calls repeated after it: its end tells nothing of its beginning."""
    log = decided_log()
    task = PartitionTask(0, FACTS, Parameters(), build_event_decoders(NoLookup()), start(log).state)
    for offset in range(1, 200):
        log.append(FACTS.input_topics[0], offset, offset, b"7", encode_event(call()))
        task.merge.offer(0, offset, offset, b"7", encode_event(call()))
    for number in range(len(INPUT_TOPICS)):
        task.merge.mark_end(number)
    task.decide(1_000, 0, log)
    task.seal(LATE_MS, log)
    log.commit()
    return log


def test_a_whole_log_is_restored() -> None:
    recovered = start(decided_log())
    assert recovered.rewrite is None
    partition = recovered.state.partition
    assert (partition.seq, partition.stream_time_ms, list(partition.calls)) == (3, 2, ["7"])
    assert recovered.state.next_offsets == [1, 1, 1, 0]


def _inputs_begin_later(log: ShortenedLog) -> None:
    log.earliest = 2


def _decisions_are_gone(log: ShortenedLog) -> None:
    log.topics[FACTS.decisions_topic].clear()


def _decisions_and_the_tables_checkpoint_are_gone(log: ShortenedLog) -> None:
    log.topics[FACTS.decisions_topic].clear()
    table = log.topics[FACTS.table_topic]
    table[:] = [record for record in table if record.key != CHECKPOINT_KEY]


@pytest.mark.parametrize(
    ("damage", "why"),
    [
        (_inputs_begin_later, r"m\.tool-calls\[0\]: the records from offset 1 to 1 are gone and were never decided"),
        (_decisions_are_gone, r"it has no decision, but epoch-table ends at seq 3"),
        (_decisions_and_the_tables_checkpoint_are_gone, "it has no decision, but epoch-table ends at an unknown"),
    ],
)
def test_a_start_names_the_records_that_are_lost(damage: Callable[[ShortenedLog], None], why: str) -> None:
    log = decided_log()
    damage(log)
    with pytest.raises(LogError, match=why):
        start(log)


def test_lost_decisions_are_seen_by_the_groups_offsets_alone() -> None:
    with pytest.raises(LogError, match="the group has decided up to offset 5"):
        start(MemoryLog(), group=(0, 0, 5, 0))
    assert start(MemoryLog()).state.partition.seq == 0


def test_offsets_that_name_a_later_checkpoint_tell_of_lost_decisions() -> None:
    log, decoders, outputs = decided_log(), build_event_decoders(NoLookup()), OutputDecoder(NoLookup())
    Recovery(0, log, FACTS, Parameters(), decoders, outputs, NO_GROUP, group_seq=3).run()
    with pytest.raises(LogError, match="has seq 3, and the group's offsets were committed after seq 4"):
        Recovery(0, log, FACTS, Parameters(), decoders, outputs, NO_GROUP, group_seq=4).run()


def test_another_partition_count_is_refused() -> None:
    with pytest.raises(LogError, match="the topics have 2 partitions, and had 1"):
        start(decided_log(), FACTS._replace(partition_count=2))


@pytest.mark.parametrize("number", range(len(INPUT_TOPICS)))
def test_an_input_made_anew_is_refused(number: int) -> None:
    ids = tuple("another" if i == number else old for i, old in enumerate(FACTS.input_topic_ids))
    with pytest.raises(LogError, match=f"{INPUT_TOPICS[number]}.*it is not the topic that was decided"):
        start(decided_log(), FACTS._replace(input_topic_ids=ids))


def test_decisions_made_anew_are_refused() -> None:
    with pytest.raises(LogError, match="it is not the topic that was decided"):
        start(decided_log(), FACTS._replace(decisions_topic_id="another"))


def test_records_that_no_checkpoint_dates_are_taken_away() -> None:
    """A table that lost its checkpoint may hold anything: what the decisions do not bring back has to go."""
    log = decided_log()
    table = log.topics[FACTS.table_topic]
    table[:] = [record for record in table if record.key != CHECKPOINT_KEY]
    stranger = encode_record(OneCall(call(call_id="9")).partition.calls["9"])
    log.write_table_row(0, b"9", stranger)
    log.commit()
    rewrite = start(log).rewrite
    assert rewrite is not None
    assert rewrite.records["9"] is None
    assert rewrite.records["7"] is not None


def test_a_missing_decision_is_named_when_the_table_is_rebuilt() -> None:
    log = long_log()
    log.topics[FACTS.table_topic].clear()
    del log.topics[FACTS.decisions_topic][50]
    with pytest.raises(LogError, match="seq 51 is missing"):
        start(log)


def test_an_input_that_was_rewritten_so_that_no_decision_tells_breaks_the_chain() -> None:
    log = decided_log()
    log.topics[FACTS.table_topic].clear()
    inputs = log.topics[FACTS.input_topics[0]]
    inputs[0] = inputs[0]._replace(value=encode_event(call(source="somebody else")))
    with pytest.raises(LogError, match="the chain over inputs breaks"):
        start(log)


def test_a_table_that_cannot_be_completed_any_more_says_so() -> None:
    log = decided_log()
    log.topics[FACTS.table_topic].clear()
    log.earliest, log.shortened = 1, FACTS.input_topics[:1]
    with pytest.raises(LogError, match="the records from offset 0 on, and the records up to offset 0 are gone"):
        start(log)


def _with_checkpoint(log: MemoryLog, **changes: Any) -> None:
    """Rewrite the checkpoint of the last decision: the chain is over decisions and inputs, not over checkpoints."""
    log.topics[FACTS.table_topic].clear()
    decisions = log.topics[FACTS.decisions_topic]
    decision = OutputDecoder(NoLookup()).decode_decision(decisions[-1].value)
    assert decision.checkpoint is not None
    encoder = DecisionEncoder()
    tail = encoder.encode_trailer(decision.decided_at_ms, replace(decision.checkpoint, **changes))
    decisions[-1] = decisions[-1]._replace(
        value=encoder.build_value(encoder.encode_for_chain(replace(decision, decided_at_ms=0, checkpoint=None)), tail)
    )


def test_a_checkpoint_that_is_what_it_was_is_believed() -> None:
    log = decided_log()
    _with_checkpoint(log)
    assert start(log).rewrite is not None


def test_a_checkpoint_that_states_another_stream_time_is_refused() -> None:
    log = decided_log()
    _with_checkpoint(log, stream_time_ms=3)
    with pytest.raises(LogError, match="its stream time is 3, the fold's is 2"):
        start(log)


def test_a_checkpoint_that_passes_over_an_input_is_refused() -> None:
    """Nothing else would ever decide it."""
    log = decided_log()
    log.append(FACTS.input_topics[0], 1, 1, b"7", encode_event(call()))
    inputs = tuple(
        InputPosition(topic, topic_id, next_offset)
        for topic, topic_id, next_offset in zip(FACTS.input_topics, FACTS.input_topic_ids, (2, 1, 1, 0), strict=True)
    )
    _with_checkpoint(log, inputs=inputs)
    with pytest.raises(LogError, match="its checkpoint states other offsets than its decisions name"):
        start(log)


def test_an_input_with_another_time_than_it_was_decided_at_is_refused() -> None:
    log = decided_log()
    log.topics[FACTS.table_topic].clear()
    inputs = log.topics[FACTS.input_topics[1]]
    inputs[0] = inputs[0]._replace(timestamp_ms=inputs[0].timestamp_ms + 1)
    with pytest.raises(LogError, match=r"it answers m\.timeouts@0 at 1 ms, where the log has offset 0 at 2 ms"):
        start(log)


def test_a_record_in_the_wrong_partition_is_decided_misrouted() -> None:
    two = FACTS._replace(partition_count=2)
    elsewhere = next(key for key in map(str, range(100)) if not is_in_partition(0, key.encode(), 2))
    log = MemoryLog()
    state = TaskState(Partition(Parameters()), RunningChain(), [0] * len(INPUT_TOPICS))
    task = PartitionTask(0, two, Parameters(), build_event_decoders(NoLookup()), state)
    task.merge.offer(0, 0, 0, elsewhere.encode(), encode_event(call(call_id=elsewhere)))
    for number in range(len(INPUT_TOPICS)):
        task.merge.mark_end(number)
    task.decide(1, 0, log)
    task.seal(0, log)
    log.commit()
    (record,) = log.topics[FACTS.decisions_topic]
    assert OutputDecoder(NoLookup()).decode_decision(record.value).reason is Reason.MISROUTED


@pytest.mark.parametrize("lost", [0, 1])
def test_a_gap_is_seen_without_a_roll_forward(lost: int) -> None:
    """The table is complete, so nothing is folded again; still the log must begin at 1 and have no gap at its end."""
    log = decided_log()
    del log.topics[FACTS.decisions_topic][lost]
    with pytest.raises(LogError, match=r"m\.decisions\[0\]: (seq 2 is missing|seq 2 is its first decision)"):
        start(log)


def test_a_lost_beginning_is_seen_from_afar() -> None:
    """As a bug once made it: the first transactions were taken back, and a later one went on counting."""
    log = long_log()
    assert start(log).state.partition.seq == 202
    del log.topics[FACTS.decisions_topic][:3]
    with pytest.raises(LogError, match=r"m\.decisions\[0\]: seq 4 is its first decision"):
        start(log)


# ---- rules -------------------------------------------------------------------------------------------------------


def rules(archive: MemoryArchive) -> list[int]:
    return [decision.rules_version for decision in archive.decisions()]


@pytest.mark.parametrize("with_table", [True, False])
def test_a_partition_is_brought_up_to_newer_rules_at_a_start_and_never_goes_back(with_table: bool) -> None:
    archive = MemoryArchive(Parameters(rules_version=1))
    archive.say(call(occurred_at_ms=archive.now_ms))
    for rules_version in (1, 2, 1):  # held back, released, and by a slot whose setting was not taken out
        if not with_table:
            archive.topics[TABLE].clear()
        archive.restart(Parameters(rules_version=rules_version))
        archive.say(timeout(9))
    assert rules(archive) == [1, 1, 2, 2]
    archive.topics[TABLE].clear()
    archive.restart()
    assert prove(archive).holds


def test_rules_that_this_version_does_not_know_are_refused_by_name() -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.edit(-1, rules_version=5)
    with pytest.raises(LogError, match=r"seq 1 was decided under rules_version 5, and this version .* knows 4"):
        archive.restart()


def test_a_call_whose_labels_the_first_versions_did_not_look_at_stays_open() -> None:
    """They read a ToolCall without labels, whatever it has."""
    archive = MemoryArchive(Parameters(rules_version=1))
    labelled = call(occurred_at_ms=archive.now_ms, labels={str(n): "" for n in range(17)})
    archive.say(labelled)
    assert archive.decisions()[0].reason is Reason.MALFORMED
    first = MemoryArchive(Parameters(rules_version=1))
    first.say(replace(labelled, labels={}))
    first.edit(0, tool=None)
    inputs = first.topics[FACTS.input_topics[0]]
    inputs[0] = inputs[0]._replace(value=encode_event(labelled))
    first.seal()
    for log in (archive, first):
        log.topics[TABLE].clear()
        log.restart()
        assert prove(log).holds
