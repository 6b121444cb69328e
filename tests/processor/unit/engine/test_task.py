"""The task of one partition, as a worker uses it: a writer's schema that is not there yet, and what a commit tells."""

from __future__ import annotations

from collections import Counter

import pytest

from epochfence.engine.task import PartitionTask, TaskState
from epochfence.errors import ClusterError
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event
from epochfence.protocol.partition import Partition, TableChanges
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    EventDecoder,
    NoLookup,
    OutputDecoder,
    build_event_decoders,
    encode_event,
)
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.logs.builders import call, timeout
from tests.support.logs.memory_log import FACTS, MemoryLog

CALLS, TIMEOUTS = INPUT_TOPICS.index("tool-calls"), INPUT_TOPICS.index("timeouts")
KEY = b"7"


class Patient(EventDecoder):
    """The source of its writer's schema does not answer, until somebody says so."""

    answers = False

    def __call__(self, key: bytes | None, value: bytes | None) -> Event | None:
        if not self.answers:
            raise ClusterError("the registry does not answer")
        return super().__call__(key, value)


def task_of(log: MemoryLog, timeouts: EventDecoder | None = None) -> PartitionTask:
    """A task that has been offered a call, two timeouts and the same call again, in this order."""
    decoders = list(build_event_decoders(NoLookup()))
    decoders[TIMEOUTS] = timeouts or decoders[TIMEOUTS]
    state = TaskState(Partition(Parameters()), RunningChain(), [0] * len(INPUT_TOPICS))
    task = PartitionTask(0, FACTS, Parameters(), tuple(decoders), state)
    offer(task)
    return task


def offer(task: PartitionTask) -> None:
    said = [(CALLS, 0, call()), (TIMEOUTS, 0, timeout(1)), (TIMEOUTS, 1, timeout(1)), (CALLS, 1, call())]
    for timestamp_ms, (number, offset, event) in enumerate(said):
        task.merge.offer(number, timestamp_ms, offset, KEY, encode_event(event))
    for number in range(len(INPUT_TOPICS)):
        task.merge.mark_end(number)


def end_transaction(task: PartitionTask, log: MemoryLog) -> None:
    task.seal(9, log)
    log.commit()


def after_a_commit() -> tuple[PartitionTask, MemoryLog]:
    log = MemoryLog()
    task = task_of(log)
    task.decide(9, 0, log)
    end_transaction(task, log)
    task.on_commit()
    return task, log


@pytest.mark.interpreted
def test_a_record_whose_schema_is_not_there_waits_and_all_behind_it() -> None:
    log = MemoryLog()
    decoder = Patient("timeouts", NoLookup())
    task = task_of(log, decoder)
    assert task.decide(9, 0, log) == 1
    assert str(task.blocked_by) == "the registry does not answer"
    assert (task.seq, task.next_offsets) == (1, (1, 0, 0, 0))
    assert task.decide(9, 0, log) == 0
    decoder.answers = True
    assert task.decide(9, 0, log) == 3
    assert task.blocked_by is None
    assert (task.seq, task.next_offsets) == (4, (2, 2, 0, 0))


def test_a_commit_tells_each_decision_once_whatever_was_aborted_before() -> None:
    log = MemoryLog()
    task = task_of(log)
    task.decide(9, 0, log)
    task.seal(9, log)
    log.abort()
    task.abort()
    offer(task)
    task.decide(9, 0, log)
    end_transaction(task, log)
    committed = task.on_commit()
    assert committed.decision_counts == Counter(
        {
            (Verdict.OPEN, Reason.NONE, False): 1,
            (Verdict.FENCE, Reason.NONE, False): 1,
            (Verdict.REJECT, Reason.STALE_EPOCH, False): 1,
            (Verdict.REJECT, Reason.DUPLICATE, False): 1,
        }
    )
    assert list(committed.table_changes.changed) == ["7"]


def test_a_commit_in_which_it_had_no_part_tells_it_nothing() -> None:
    """A worker commits for all its tasks, and tells each."""
    task, _ = after_a_commit()
    assert task.on_commit() == (TableChanges({}, []), Counter(), [], {}, 0, ())


def test_a_table_is_behind_also_where_no_call_was_changed() -> None:
    """It carries the last checkpoint, or a start would have to fold again what changed nothing."""
    task, log = after_a_commit()
    task.merge.offer(CALLS, 9, 2, b"?", b"?")
    assert task.decide(9, 0, log) == 1
    task.seal(9, log, with_table=False)
    log.commit()
    task.on_commit()
    assert task.is_table_behind
    assert task.seal(9, log) == 0
    log.commit()
    assert log.topics[FACTS.table_topic][-1].key == CHECKPOINT_KEY
    assert OutputDecoder(NoLookup()).decode_checkpoint(log.topics[FACTS.table_topic][-1].value).seq == task.seq


def test_postponed_table_rows_come_with_a_later_transaction_or_alone() -> None:
    log = MemoryLog()
    task = task_of(log)
    table = log.topics[FACTS.table_topic]
    assert task.decide(1, 0, log) == 1
    assert task.seal(9, log, with_table=False) == 0
    log.commit()
    task.on_commit()
    assert (task.is_table_behind, table) == (True, [])

    task.decide(9, 0, log)  # aborted with the table in it: that is taken back too
    assert task.seal(9, log) == 1
    log.abort()
    task.abort()
    assert (task.is_table_behind, table) == (True, [])

    assert task.seal(9, log) == 1  # nothing decided: alone
    log.commit()
    assert task.on_commit() == (TableChanges({}, []), Counter(), [], {}, 0, ())
    assert not task.is_table_behind
    assert [record.key for record in table] == [CHECKPOINT_KEY, KEY, CHECKPOINT_KEY]
    assert table[0].value is None, "a part of the table has no checkpoint"
    decoder = OutputDecoder(NoLookup())
    decided = decoder.decode_decision(log.topics[FACTS.decisions_topic][-1].value)
    assert decoder.decode_checkpoint(table[-1].value) == decided.checkpoint
    assert task.seal(9, log) == 0
