"""What the processor fetches again, where a batch was damaged on its way or the cluster is silent. No broker."""

import socket
from typing import Any

import pytest
from confluent_kafka import KafkaError, Message, TopicPartition

from epochfence.engine.kafka import end_tracker, fetching, read_probe
from epochfence.engine.kafka.fetching import Fetcher
from epochfence.engine.process.halted_partitions import HaltedPartitions
from epochfence.engine.process.owned_partitions import OwnedPartitions
from epochfence.engine.process.worker import Worker
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.engine.timeout_gate import InputEnd
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.options import reader_config
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.partition import Partition
from epochfence.settings import load_settings
from epochfence.wire.codec import NoLookup, build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

RESULTS, END = "results", KafkaError._PARTITION_EOF


def came(offset: int, code: int | None = None) -> Message:
    """A message of `results`: a record, or an error event with this code."""
    error = None if code is None else KafkaError(code)
    return Message(RESULTS, 0, offset, b"key", b"value", error=error, timestamp=(2, 1_000))


class Inbox:
    """Stands where a consumer stands, and gives these messages in one batch."""

    def __init__(self, *batch: Message) -> None:
        self._batch = list(batch)
        self.sought: list[int] = []

    def poll(self, _: float) -> Message:
        return self._batch.pop(0)

    def consume(self, *_: Any) -> list[Message]:
        return self._batch

    def get_watermark_offsets(self, *_: Any, **__: Any) -> tuple[int, int]:
        return 0, 2

    def seek(self, place: TopicPartition) -> None:
        self.sought.append(place.offset)


def test_the_end_after_a_damaged_batch_is_no_place_to_read_on_from(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_probe, "is_unreadable", lambda *_: False)
    monkeypatch.setattr(fetching, "PROCESS_FREEZE_S", -1.0)  # it took long to find out
    inbox: Any = Inbox(came(0, END), came(0, KafkaError._BAD_MSG), came(1), came(2, END))
    state = TaskState(Partition(Parameters()), RunningChain(), [0] * len(INPUT_TOPICS))
    facts = TopicLayout(INPUT_TOPICS, INPUT_TOPICS, "", "", "", 1)
    task = PartitionTask(0, facts, Parameters(), build_event_decoders(NoLookup()), state)
    Fetcher(inbox, INPUT_TOPICS, {}).fetch({0: task}, 0.0, lambda: False)
    assert inbox.sought == [0]
    assert not task.merge.is_drained(INPUT_TOPICS.index(RESULTS))


def test_a_cluster_that_does_not_answer_says_nothing_of_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_probe, "_REQUEST_TIMEOUT_S", 0.2)
    monkeypatch.setattr(read_probe, "_PROBE_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        config = reader_config(load_settings(), f"127.0.0.1:{silent.getsockname()[1]}")
        assert not read_probe.is_unreadable(config, TopicPartition(RESULTS, 0, 7))


def test_hidden_answers_hold_up_the_merge_once_and_stay_known_through_a_failed_fetch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(end_tracker, "_GRACE_S", -1.0)
    monkeypatch.setattr(fetching, "PROCESS_FREEZE_S", 1e9)
    state = TaskState(Partition(Parameters()), RunningChain(), [0] * len(INPUT_TOPICS))
    facts = TopicLayout(INPUT_TOPICS, INPUT_TOPICS, "", "", "", 1)
    task = PartitionTask(0, facts, Parameters(), build_event_decoders(NoLookup()), state)
    task.merge.offer(INPUT_TOPICS.index("timeouts"), 2_000, 0, b"key", b"value")
    inbox: Any = Inbox(came(0), came(1, END))
    fetcher = Fetcher(inbox, INPUT_TOPICS, {})
    fetcher.fetch({0: task}, 0.0, lambda: False)
    results = INPUT_TOPICS.index(RESULTS)
    fetcher.ends.update_marks(task)
    assert not task.merge.is_end_marked(results), "also after the record that waits"
    task.merge.get_records(results).clear()
    for reported, believed in ((2, 2), (9, 9), (-1, 9), (1, 9)):
        inbox.get_watermark_offsets = lambda *_, end=reported, **__: (0, end)
        assert fetcher.ends.update_marks(task)[results] == InputEnd(1, believed)


def test_a_task_that_is_set_aside_during_a_fetch_gets_none_of_its_records() -> None:
    """They are fetched again after the next assignment, and a kept task would decide them twice."""
    state = TaskState(Partition(Parameters()), RunningChain(), [0] * len(INPUT_TOPICS))
    facts = TopicLayout(INPUT_TOPICS, INPUT_TOPICS, "", "", "", 1)
    task = PartitionTask(0, facts, Parameters(), build_event_decoders(NoLookup()), state)
    worker: Any = Worker.__new__(Worker)
    worker._partitions, worker._halted = OwnedPartitions(), HaltedPartitions(None, None)
    worker._partitions.assign({0: task}, [])

    class Revoking(Inbox):
        def consume(self, *_: Any) -> list[Message]:
            worker._suspend_tasks()
            return super().consume()

    Fetcher(Revoking(came(0), came(1)), INPUT_TOPICS, {}).fetch(worker._partitions.tasks, 0.0, lambda: False)
    assert worker._partitions.pop_suspended() == {0: task}
    assert not task.merge.has_records()


def test_undecided_records_are_those_that_wait_and_those_that_are_not_fetched_yet() -> None:
    state = TaskState(Partition(Parameters()), RunningChain(), [0, 2, 0, 1])
    facts = TopicLayout(INPUT_TOPICS, INPUT_TOPICS, "", "", "", 1)
    task = PartitionTask(0, facts, Parameters(), build_event_decoders(NoLookup()), state)
    fetcher = Fetcher(Inbox(came(0)), INPUT_TOPICS, {})
    fetcher.fetch({0: task}, 0.0, lambda: False)
    assert fetcher.estimate_backlog(task) == 2 + 0 + 2 + 1  # each input ends at offset 2
