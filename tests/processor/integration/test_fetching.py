"""Records that are there and do not come: somebody's open transaction is waited out, anything else is said loudly."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

from epochfence.engine.kafka import end_tracker, fetching, read_probe
from epochfence.engine.kafka.consumer_errors import PartitionFaultError
from epochfence.engine.kafka.fetching import Fetcher
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.errors import ClusterError
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.options import reader_config
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.partition import Partition
from epochfence.settings import load_settings
from epochfence.wire.codec import NoLookup, build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox

STALL_S = 2.0
RESULTS, TIMEOUTS = INPUT_TOPICS.index("results"), INPUT_TOPICS.index("timeouts")


class _Deaf(Consumer):
    """librdkafka, as it is with a batch that it cannot read: records of `results` are there and never come."""

    def poll(self, *arguments: Any, **options: Any) -> Message | None:
        message = super().poll(*arguments, **options)
        return None if message is None or _is_a_result(message) else message

    def consume(self, *arguments: Any, **options: Any) -> list[Message]:
        return [message for message in super().consume(*arguments, **options) if not _is_a_result(message)]


def _is_a_result(message: Message) -> bool:
    topic = message.topic() or ""
    return topic.endswith("results") and (message.error() is None or (message.offset() or 0) > 0)


class Fetching:
    """A fetcher on the inputs of partition 0, from offset 0, with a task that decides nothing."""

    def __init__(self, kind: type[Consumer], sandbox: Sandbox) -> None:
        topics = tuple(sandbox.prefix + topic for topic in INPUT_TOPICS)
        config = reader_config(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap)
        self.consumer = kind(config)
        self.consumer.assign([TopicPartition(topic, 0, 0) for topic in topics])
        state = TaskState(Partition(Parameters()), RunningChain(), [0] * len(topics))
        facts = TopicLayout(topics, topics, "", "", "", 1)
        self.task = PartitionTask(0, facts, Parameters(), build_event_decoders(NoLookup()), state)
        self.fetcher = Fetcher(self.consumer, topics, config)

    def go_on(self) -> None:
        self.fetcher.fetch({0: self.task}, 0.02, lambda: False)
        self.fetcher.ends.update_marks(self.task)

    def go_on_for(self, seconds: float) -> None:
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s:
            self.go_on()

    def until(self, seen: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 60
        while not seen():
            assert time.monotonic() < deadline
            self.go_on()

    def until_at_end(self) -> None:
        self.until(lambda: all(self.task.merge.is_drained(number) for number in range(len(INPUT_TOPICS))))

    def until_at_end_of(self, results: int) -> None:
        """Until so many records wait, and all ends are known."""
        self.until(
            lambda: self.task.merge.get_buffer_size(RESULTS)[0] >= results and not self.task.merge.get_blocking_inputs()
        )


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sandbox]:
    monkeypatch.setattr(end_tracker, "_RECORDS_OVERDUE_S", STALL_S)
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply()
        yield sandbox


def test_somebodys_open_transaction_is_no_damage_and_holds_up_no_other_input(sandbox: Sandbox) -> None:
    held = Producer({"bootstrap.servers": sandbox.bootstrap, "transactional.id": sandbox.prefix + "somebody"})
    held.init_transactions(30)
    fetch = Fetching(Consumer, sandbox)
    fetch.until_at_end()
    held.begin_transaction()
    held.produce(sandbox.prefix + "results", b"later", b"7", 0)
    assert held.flush(30) == 0
    fetch.go_on_for(2 * STALL_S)  # twice as long as it takes to be called damaged
    fetch.until_at_end()
    held.abort_transaction(30)
    fetch.consumer.close()


@pytest.mark.parametrize(
    ("others_read_it", "error", "says"),
    [
        (True, ClusterError, r"results\[0\] is not fetched any more. The worker restarts"),
        (False, PartitionFaultError, r"results\[0\]: there are records up to offset 3, but none from offset 0"),
    ],
)
def test_records_that_do_not_come_though_their_input_was_at_its_end_are_said_loudly(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, others_read_it: bool, error: type[Exception], says: str
) -> None:
    if not others_read_it:
        monkeypatch.setattr(read_probe, "is_unreadable", lambda *place: True)
    fetch = Fetching(_Deaf, sandbox)
    fetch.until_at_end()
    sandbox.send_nothing(3)
    with pytest.raises(error, match=says):
        fetch.go_on_for(30)
    assert fetch.task.merge.get_buffer_size(RESULTS) == (0, 0)
    fetch.consumer.close()


class _Damaging(Consumer):
    """librdkafka, where the first record of `results` comes damaged once, and is passed."""

    sound = False

    def consume(self, *arguments: Any, **options: Any) -> list[Any]:
        came: list[Any] = super().consume(*arguments, **options)
        for at, message in enumerate(came):
            if not self.sound and message.error() is None and _is_a_result(message) and message.offset() == 1:
                self.sound = True
                came[at] = _to_damaged(message)
                break
        return came


def _to_damaged(message: Message) -> Message:
    """The error event that stands in the place of a record."""
    error = KafkaError(KafkaError._BAD_MSG, "wrong checksum")
    return Message(message.topic(), message.partition(), message.offset(), error=error)


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_damaged_fetch_is_read_again_and_an_unreadable_record_is_never_skipped(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, is_readable: bool
) -> None:
    sandbox.send_nothing(500)
    if not is_readable:
        monkeypatch.setattr(read_probe, "is_unreadable", lambda *place: True)
    fetch = Fetching(_Damaging, sandbox)
    if is_readable:
        fetch.until_at_end_of(500)
        offsets = [record.offset for record in fetch.task.merge.take(1_000)]
        assert offsets == list(range(500)), "each once, in its order"
    else:
        with pytest.raises(PartitionFaultError, match=r"results\[0\]@1: a record cannot be read"):
            fetch.until_at_end_of(500)
    fetch.consumer.close()


class _Untold(Consumer):
    """librdkafka before the fetch that tells the end of `results`: only the high watermark shows it."""

    is_silent = True

    def poll(self, *arguments: Any, **options: Any) -> Message | None:
        message = super().poll(*arguments, **options)
        return None if message is None or self._hides(message) else message

    def consume(self, *arguments: Any, **options: Any) -> list[Message]:
        return [message for message in super().consume(*arguments, **options) if not self._hides(message)]

    def _hides(self, message: Message) -> bool:
        return self.is_silent and message.error() is not None and _is_a_result(message)


@pytest.mark.parametrize("kind", [Consumer, _Untold], ids=["its end was told", "its end was not told yet"])
def test_after_a_pause_a_timeout_waits_for_a_slow_input_that_had_a_record_waiting(
    sandbox: Sandbox, kind: type[Consumer]
) -> None:
    sandbox.send_nothing(1)
    fetch = Fetching(kind, sandbox)
    merge, slow = fetch.task.merge, [TopicPartition(sandbox.prefix + "results", 0)]
    taken = []
    fetch.until(lambda: merge.get_buffer_size(RESULTS)[0] == 1 and not merge.get_blocking_inputs())
    fetch.until(lambda: merge.is_end_marked(RESULTS) or kind is _Untold)
    fetch.consumer.pause(slow)  # as if it had another leader, which answers later
    time.sleep(fetching.PROCESS_FREEZE_S + 0.05)
    sandbox.send_nothing(1)
    sandbox.send_nothing(1, to="timeouts")
    fetch.go_on()
    fetch.until(lambda: merge.get_position(TIMEOUTS) == 1 and not merge.get_blocking_inputs())

    def decides() -> list[int]:
        taken.extend(record.input_index for record in merge.take(10))
        return taken

    decides()
    fetch.go_on()
    assert decides() == [RESULTS]
    if isinstance(fetch.consumer, _Untold):
        fetch.consumer.is_silent = False
    fetch.consumer.resume(slow)
    fetch.until(lambda: len(decides()) == 3)
    assert taken == [RESULTS, RESULTS, TIMEOUTS]
    fetch.consumer.close()


def test_a_pause_in_the_wait_for_an_open_transaction_does_not_make_the_wait_last(sandbox: Sandbox) -> None:
    held = sandbox.transactional("somebody")
    fetch = Fetching(Consumer, sandbox)
    fetch.until_at_end()
    held.begin_transaction()
    held.produce(sandbox.prefix + "results", b"later", b"7", 0)
    assert held.flush(30) == 0
    fetch.until(lambda: fetch.task.merge.get_blocking_inputs() == [RESULTS])
    time.sleep(fetching.PROCESS_FREEZE_S + 0.05)
    fetch.go_on()
    fetch.until_at_end()
    held.abort_transaction(30)
    fetch.consumer.close()
