"""The thread that keeps a worker's copies current.

The state of a partition belongs to one thread at a time, also on disk. `set_owned` gives the assigned partitions to the
worker's thread, which may then `promote` their copies. The follower touches only the others, and only under `_lock`.
"""

import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from typing import Any

from confluent_kafka.admin import AdminClient

from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.process.metrics import StandbyLag
from epochfence.engine.process.standby.readers import ReaderPool
from epochfence.engine.process.standby.table_copy import Base, Moment, TableCopy
from epochfence.engine.process.standby.topic_facts import fetch_topic_facts
from epochfence.engine.startup_recovery import UnusableCopyError
from epochfence.engine.table_topic import LoadedTable, read_table_rows
from epochfence.engine.table_writing import KeyValueRow
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.log.interface import PartitionHistory, TopicLayout
from epochfence.log.kafka.reader import CommittedReader, KafkaHistory, fetch_stable_offsets
from epochfence.log.table_checksum import RowCounter
from epochfence.logger import Logger
from epochfence.system.heap import trim_heap
from epochfence.wire.codec import OutputDecoder

log = Logger()

_BATCH_SIZE = 2_000
_POLL_S = 0.1
_MAINTAIN_EVERY_S = 0.5
_DESCRIBE_EVERY_S = 10.0
"""Below MAX_IDLE_MS, because the pooled readers connect equally often."""
_RETRY_S = 5.0
_CLOCK_SKEW_MS = 2_000
_MAX_LAG_RATIO = 0.75
"""Of the time for which tombstones are kept."""
_NEARLY_CURRENT_OFFSETS = 50_000


class Follower(threading.Thread):
    """`select` maps a partition count to the partitions to hold. `report` gets the lag of each that is not owned."""

    def __init__(
        self,
        *,
        topics: TopicLayout,
        admin: AdminClient,
        reader_config: Mapping[str, Any],
        readers: ReaderPool,
        make_decoder: Callable[[], OutputDecoder],
        open_store: Callable[[int], StoredTable | None],
        select: Callable[[int], set[int]],
        report: Callable[[dict[int, StandbyLag]], None],
    ) -> None:
        super().__init__(name="standby", daemon=True)
        self._topics = topics
        self._topic = topics.table_topic
        self._admin = admin
        self._reader_config = reader_config
        self._readers = readers
        self._make_decoder = make_decoder
        self._open_store = open_store
        self._select = select
        self._report = report

        self._lock = threading.Lock()
        self._stop_event = threading.Event()
        self._copies: dict[int, TableCopy] = {}
        self._outdated: dict[int, TableCopy] = {}
        """Copies on disk that cannot follow the topic. A recovery can still use them, so they wait for `_replace`."""
        self._owned = set(range(topics.partition_count))  # so nothing is followed before `set_owned`
        self._must_reassign = True

        self._facts = fetch_topic_facts(admin, topics)
        self._first_table_id = self._facts.table_id
        self._replace_at_s: dict[int, float] = {}
        self._maintain_at_s = 0.0
        self._connect_at_s = 0.0
        self._lags: dict[int, StandbyLag] = {}
        self.failure_count = 0
        """How often a copy was lost after it had begun to load."""

    # ---- called by the worker ----------------------------------------------------------------------------------------

    def postpone_maintenance(self) -> None:
        """Leave the CPU to a rebalance."""
        self._maintain_at_s = time.monotonic() + _MAINTAIN_EVERY_S

    def set_owned(self, partitions: Iterable[int], outdated: Iterable[PartitionTask] = ()) -> None:
        """Stop following these partitions, and demote the tasks whose partitions have or had another owner."""
        with self._lock:
            self._owned = set(partitions)
            self._must_reassign = True
            self._outdated = {key: copy for key, copy in self._outdated.items() if key not in self._owned}
            for task in outdated:
                if task.seq and task.table_checksum is not None:
                    base = Base(task.committed_head, task.stream_time_ms, task.table_checksum)
                    copy = TableCopy(self._make_decoder(), task.closed_store, task.open_calls, base)
                    self._copies[task.partition_id] = copy

    def has_copy(self, partition: int) -> bool:
        return partition in self._copies

    def is_nearly_current(self, partition: int, history: PartitionHistory) -> bool:
        """Whether promoting an owned partition's copy takes only a moment."""
        next_offset = self._locate(partition, self._copies[partition])
        return history.bounds(self._topic).high_watermark - next_offset <= _NEARLY_CURRENT_OFFSETS

    def promote(self, partition: int, history: PartitionHistory) -> LoadedTable:
        """Give up an owned partition's copy, read to the high watermark. Raises UnusableCopyError or Stopped."""
        with self._lock:
            copy = self._copies.pop(partition)
        self._refresh_facts()
        next_offset = self._locate(partition, copy)
        earliest, end = history.bounds(self._topic)
        if not earliest <= next_offset <= end:
            raise UnusableCopyError(f"epoch-table no longer has offset {next_offset}")
        for batch in read_table_rows(history, self._topic, next_offset, end):
            self._apply(copy, batch.pairs, batch.first_offset)
        self._apply(copy, [], end)
        return copy.finish()

    def stop(self) -> None:
        """Once this returns, the thread no longer uses the store."""
        self._stop_event.set()
        self.set_owned(range(self._topics.partition_count))

    # ---- called by both threads --------------------------------------------------------------------------------------

    def _apply(self, copy: TableCopy, rows: list[KeyValueRow], next_offset: int) -> None:
        if copy.topic_id != self._facts.table_id:
            raise UnusableCopyError("epoch-table was created again")
        copy.apply(rows, next_offset, max_lag_s=_MAX_LAG_RATIO * self._facts.tombstone_retention_s)

    def _locate(self, partition: int, copy: TableCopy) -> int:
        """Return the copy's next offset. A new one starts at the beginning, or shortly before its base."""
        if copy.next_offset is None:
            history = KafkaHistory(partition, self._admin, self._reader_config, self._stop_event.is_set)
            start, end = history.bounds(self._topic)
            if (base := copy.base) is not None:
                start = history.find_offset_by_time(self._topic, max(0, base.stream_time_ms - _CLOCK_SKEW_MS))
            with self._lock:
                if copy.next_offset is None:
                    copy.start_at(self._facts.table_id, start, end)
                    self._must_reassign = True
        assert copy.next_offset is not None
        return copy.next_offset

    def _refresh_facts(self) -> None:
        if self._facts.fetched_at.age_s > _DESCRIBE_EVERY_S:
            self._facts = fetch_topic_facts(self._admin, self._topics, self._facts)

    # ---- the follower's thread ---------------------------------------------------------------------------------------

    def run(self) -> None:
        while not self._stop_event.is_set():
            try:
                reader = CommittedReader(self._reader_config, self._topic)
                with closing(reader.consumer):
                    while not self._stop_event.is_set():
                        self._run_once(reader)
            except Exception as error:  # noqa: BLE001 - a standby must not stop the worker
                if not self._stop_event.is_set():
                    self._forget_copies(error)
                self._stop_event.wait(_RETRY_S)
        self._readers.close()

    def _forget_copies(self, error: Exception) -> None:
        """After a failed read, rows may have been skipped. A copy on disk resumes from its last checkpoint."""
        log.warning("the standby starts again", why=str(error) or repr(error))
        with self._lock:
            for partition in self._get_followed():
                del self._copies[partition]
            self._must_reassign = True
        self.failure_count += 1
        self._lags = {partition: lag._replace(is_warm=False) for partition, lag in self._lags.items()}
        self._report(self._lags)

    def _get_followed(self) -> dict[int, TableCopy]:
        return {partition: copy for partition, copy in self._copies.copy().items() if partition not in self._owned}

    def _get_positions(self) -> dict[int, int]:
        return {key: copy.next_offset for key, copy in self._get_followed().items() if copy.next_offset is not None}

    def _run_once(self, reader: CommittedReader) -> None:
        with self._lock:
            must_reassign, self._must_reassign = self._must_reassign, False
            positions = self._get_positions()
        if must_reassign:
            reader.assign(positions)
        rows, next_offsets = reader.fetch_rows(_BATCH_SIZE, _POLL_S)
        if time.monotonic() >= self._maintain_at_s:
            try:
                self._maintain()
            except ClusterError as error:  # the copies only grow older
                log.warning("the standby waits for the cluster", why=str(error))
            self.postpone_maintenance()
        with self._lock:
            if not self._must_reassign:  # otherwise these rows are fetched again
                for partition, next_offset in (positions | next_offsets).items():
                    self._apply_or_drop(partition, rows.get(partition, []), next_offset)

    def _apply_or_drop(self, partition: int, rows: list[KeyValueRow], next_offset: int) -> None:
        copy = self._copies[partition]
        was_incomplete = copy.is_incomplete
        try:
            self._apply(copy, rows, next_offset)
        except UnusableCopyError as error:
            log.warning("a standby's copy is loaded again", partition=partition, why=str(error))
            self.failure_count += copy.base is None
            if copy.rows_on_disk:
                self._must_reassign = True
                self._outdated[partition] = self._copies.pop(partition)
            else:
                self._drop(partition)
        if copy.is_incomplete and not was_incomplete:
            log.warning(
                "a standby's copy is incomplete, so it is not warm: run `epochfence doctor`", partition=partition
            )

    def _drop(self, partition: int) -> None:
        self._must_reassign = True
        self._copies.pop(partition).discard()

    def _replace(self, selected: set[int]) -> None:
        """Clear each outdated copy, so that it is loaded again, unless the topic has lost its rows."""
        for partition, copy in self._outdated.copy().items():
            if partition in selected and time.monotonic() < self._replace_at_s.get(partition, 0.0):
                continue
            started_at_s = time.monotonic()
            if partition in selected and self._has_topic_lost_rows(partition, copy):
                log.warning("epoch-table is incomplete, so the standby keeps its old store", partition=partition)
                self._replace_at_s[partition] = time.monotonic() + _RETRY_S + 10 * (time.monotonic() - started_at_s)
                continue
            with self._lock:
                if self._outdated.get(partition) is copy:
                    self._outdated.pop(partition).discard()

    def _has_topic_lost_rows(self, partition: int, copy: TableCopy) -> bool:
        """Read the topic only after a sign of damage, since a store that is merely old must be loaded without delay."""
        with self._lock:
            row_count = copy.rows_on_disk if partition in self._outdated else 0
        self._facts = fetch_topic_facts(self._admin, self._topics, self._facts)
        history = KafkaHistory(partition, self._admin, self._reader_config, self._stop_event.is_set)
        earliest, end = history.bounds(self._topic)
        if self._facts.table_id == self._first_table_id and earliest == 0 and end >= row_count:
            return False
        counter = RowCounter(self._make_decoder())
        counter.read_on(history, self._topic)
        return counter.confirm_loss(history, self._topic) is not None or not counter.has_checkpoint

    def _maintain(self) -> None:
        self._refresh_facts()
        selected = self._select(self._facts.assignable_partitions) & set(range(self._topics.partition_count))
        self._replace(selected)
        with self._lock:
            for partition in self._get_followed().keys() - selected:
                self._drop(partition)
            for partition in selected - self._owned - self._copies.keys() - self._outdated.keys():
                self._copies[partition] = TableCopy.open(self._make_decoder(), self._open_store(partition))
        if time.monotonic() >= self._connect_at_s:
            self._connect_at_s = time.monotonic() + _DESCRIBE_EVERY_S
            with suppress(EpochfenceError):  # the worker reports what is wrong with its topics
                self._readers.connect(sorted(selected))
        self._measure_lags()

    def _measure_lags(self) -> None:
        followed = self._get_followed()
        asked_at = Moment.now()
        ends = fetch_stable_offsets(self._admin, [self._topic], list(followed))
        lags = {key: StandbyLag(0, copy.current_at.monotonic_s, False) for key, copy in self._outdated.copy().items()}
        for partition, copy in followed.items():
            end = ends[self._topic, partition]
            copy.await_end(end, asked_at)
            records = max(0, end - self._locate(partition, copy))
            lags[partition] = StandbyLag(records, copy.current_at.monotonic_s, copy.is_warm)
        previous, self._lags = self._lags, lags
        if lags and _list_warm(lags) == sorted(lags) != _list_warm(previous):
            trim_heap()
            log.info("standing by", partitions=sorted(lags))
        self._report(lags)


def _list_warm(lags: Mapping[int, StandbyLag]) -> list[int]:
    return sorted(partition for partition, lag in lags.items() if lag.is_warm)
