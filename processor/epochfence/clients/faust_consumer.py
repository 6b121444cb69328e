"""Replaces a Faust app's consumer, so that it neither delivers an invalid decision nor skips a valid one.

By default, Faust reads uncommitted records, and mishandles the gaps that transactions leave between offsets. Besides, a
decision is valid only once *sealed*: followed by the checkpoint that ends its transaction. So `DecisionsTopic` calls
`install_consumer`, and each decisions partition gets a `PartitionProgress`, which Faust's hooks drive in this order:

1. `seek_to_committed` creates it after an assignment.
2. `_getmany` adds the fetched records to it, and passes only the sealed ones on to Faust.
3. `_to_message` marks a record as delivered, and `_collect_acks` as processed once Faust has acknowledged it.
4. `_new_offset` lets Faust commit up to the first unprocessed decision.

The app's other topics keep Faust's own offset tracking. The remaining overrides keep that progress right across seeks
and rebalances, or work around a defect of Faust. `tp` is Faust's name for a topic-partition.
"""

import asyncio
import logging
import warnings
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace
from typing import Any, Protocol, cast

from epochfence.clients.faust_batches import OpenBatches
from epochfence.clients.faust_progress import PartitionProgress
from epochfence.errors import UsageError, extra
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.interface import get_lookback_offset
from epochfence.log.kafka.options import CONNECT_TIMEOUT_MS, REQUEST_TIMEOUT_MS
from epochfence.wire.codec import SealFields
from epochfence.wire.errors import DecodeError

with extra("faust"):
    import faust
    from aiokafka.client import ConnectionGroup
    from faust.exceptions import AlreadyConfiguredWarning
    from faust.transport.drivers import aiokafka as driver

_READ_COMMITTED = "read_committed"
_CRASH_POLL_S = 1.0
_METADATA_POLL_S = 1.0
_METADATA_POLLS_PER_WARNING = 30
_LOGGER = logging.getLogger("epochfence.clients.faust")  # the public module's name, for Faust's own messages
_LOGGER.addHandler(logging.NullHandler())  # like all of Faust's loggers, silent until the app configures logging


class _SealDecoder(Protocol):
    async def glance(self, record: Any) -> SealFields:
        """Decode only the fields needed to check a decision's seal. Raises DecodeError for any other record."""


class _ReadCommittedThread(driver.AIOKafkaConsumerThread):
    """Faust's consumer thread, but always with `read_committed`. Faust itself uses it only for exactly-once apps."""

    logger = _LOGGER
    fetch_positions: Mapping[Any, int] = {}
    """The position in each partition after the last fetch. It includes the records that aiokafka has skipped."""

    def _create_worker_consumer(self, transport: Any) -> Any:
        """Create Faust's consumer with read_committed. Raises UsageError if this version of Faust ignores that."""
        consumer: Any = self.consumer
        was_in_transaction = consumer.in_transaction
        consumer.in_transaction = True  # only the isolation level depends on it here
        try:
            kafka_consumer = super()._create_worker_consumer(transport)
        finally:
            consumer.in_transaction = was_in_transaction
        if getattr(kafka_consumer, "_isolation_level", None) != _READ_COMMITTED:
            raise UsageError("this version of Faust also reads uncommitted records: use another version")
        conf: Any = self.app.conf
        if conf.broker_request_timeout == type(conf).broker_request_timeout.default:
            _shorten_timeouts(kafka_consumer._client)
        return kafka_consumer

    async def subscribe(self, topics: Iterable[str]) -> None:
        """Subscribe once the consumer's metadata includes the changelog topic of every Table.

        Faust has just created those topics, and a broker may not know them yet. Faust would count 0 partitions until
        the next metadata refresh, minutes later. Each Table update would raise, and its offset be committed anyway.
        An app that creates no topics may never get them, nor need them, so it waits only until the first warning.
        """
        names = set(topics)
        polls = 0
        while missing := await self.call_thread(self._fetch_missing_changelogs, names):
            polls += 1
            if polls % _METADATA_POLLS_PER_WARNING == 0:
                if not self.app.conf.topic_allow_declare:
                    _LOGGER.warning(
                        "starting without changelog topics: %s. Updates to their Tables will be lost. "
                        "Create the topics or check their ACLs, then restart the worker",
                        ", ".join(missing),
                    )
                    break
                _LOGGER.warning("waiting for changelog topics. Create them or check their ACLs: %s", ", ".join(missing))
            await asyncio.sleep(_METADATA_POLL_S)
        await super().subscribe(names)

    async def _fetch_missing_changelogs(self, topics: set[str]) -> list[str]:
        changelogs = topics & self.app.tables.changelog_topics
        if not changelogs:
            return []
        client = self._ensure_consumer()._client
        client.set_topics(topics)  # all of them, or subscribing would refetch, perhaps from a broker that lags
        await client.force_metadata_update()
        return sorted(topic for topic in changelogs if not client.cluster.partitions_for_topic(topic))

    async def _fetch_records(self, consumer: Any, *args: Any, **kwargs: Any) -> Any:
        records = await super()._fetch_records(consumer, *args, **kwargs)
        states = {tp: consumer._subscription.subscription.assignment.state_value(tp) for tp in consumer.assignment()}
        self.fetch_positions = {tp: state.position for tp, state in states.items() if state.has_valid_position}
        return records

    async def _highwaters(self, partitions: Any) -> Any:
        """Query the broker. With exactly_once, Faust uses stale offsets from its last fetch and restores too little."""
        return await self._ensure_consumer().end_offsets(partitions)

    async def commit(self, offsets: Any) -> bool:
        """Commit, but stop waiting if this thread crashes. Faust would wait forever."""
        commit_task = asyncio.ensure_future(super().commit(offsets))
        try:
            while True:
                await asyncio.wait([commit_task], timeout=_CRASH_POLL_S)
                if commit_task.done() or self.crashed:
                    return commit_task.done() and commit_task.result()
        finally:
            commit_task.cancel()

    async def _gather_remaining_tasks(self) -> None:
        """Cancel this thread's last tasks until they end. Faust cancels once, which Python 3.11's `wait_for` can lose.

        A rebalance that survives would wait forever for the app's loop, which by now blocks until this thread exits.
        """
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait([asyncio.gather(*tasks, return_exceptions=True)], timeout=_CRASH_POLL_S)


def _shorten_timeouts(client: Any) -> None:
    """Make an aiokafka client time out on an unresponsive broker as quickly as epochfence's other clients.

    aiokafka has one timeout for all requests, but a JoinGroup can take as long as a rebalance, so the group
    coordinator's connection keeps the app's timeout.
    """
    coordinator_timeout_ms = client._request_timeout_ms
    connect = client._get_conn

    async def connect_with_timeout(node_id: Any, *, group: int = ConnectionGroup.DEFAULT, **options: Any) -> Any:
        connection = await connect(node_id, group=group, **options)
        if connection is not None:
            timeout_ms = coordinator_timeout_ms if group == ConnectionGroup.COORDINATION else REQUEST_TIMEOUT_MS
            connection._request_timeout = timeout_ms / 1000
        return connection

    client._request_timeout_ms = CONNECT_TIMEOUT_MS
    client._get_conn = connect_with_timeout


async def _drain_send_buffer(buffer: Any) -> bool:
    """Wait until the producer has every message that is buffered now. Return False if the buffer stops first.

    A Table's changelog records pass through this buffer. Faust's own flush gives up after 0.1 s, and overlooks the
    message being sent. One task sends the messages in order, so queue a marker and wait for its turn.
    """
    if not buffer.started or buffer.should_stop:
        return buffer.size == 0 and not buffer.crashed
    reached = asyncio.get_running_loop().create_future()

    async def on_marker(marker: object, wait: bool) -> None:
        reached.set_result(None)

    channel = SimpleNamespace(publish_message=on_marker)
    buffer.pending.put_nowait(SimpleNamespace(message=SimpleNamespace(channel=channel)))
    while not reached.done() and not buffer.should_stop:
        await asyncio.wait([reached], timeout=_CRASH_POLL_S)
    return reached.done()


class _CommittedConsumer(driver.Consumer):
    logger = _LOGGER
    _thread: _ReadCommittedThread

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._progress: dict[Any, PartitionProgress[Any]] = {}
        """By decisions partition. An entry lasts from Faust's seek after assignment until revocation."""
        self._fetch_lock = asyncio.Lock()
        """Another thread fetches. Without the lock, records from before a seek could arrive after it."""

    def _new_consumer_thread(self) -> _ReadCommittedThread:
        return _ReadCommittedThread(self, loop=self.loop, beacon=self.beacon)

    def _find_decisions_topic(self, tp: Any) -> _SealDecoder | None:
        transport: Any = self.transport
        return cast(_SealDecoder | None, transport.decision_topics.get(tp.topic))

    # ---- rebalances and seeks ---------------------------------------------------------------------------------------

    async def on_partitions_revoked(self, revoked: Any) -> None:
        """Collect acknowledgements first, because Faust discards them before its final commit."""
        self._collect_acks()
        if self.app.should_stop and self.app.conf.stream_wait_empty:
            await self.wait_empty()  # a worker that is stopping would give its partitions up without a commit
        await super().on_partitions_revoked(revoked)
        self._progress.clear()

    async def on_partitions_assigned(self, assigned: Any, generation_id: int = 0) -> None:
        """Reset the progress, because another worker may have consumed the partitions meanwhile."""
        self._progress.clear()
        if self.in_transaction:
            await self._stop_standby_producers(assigned)
        await super().on_partitions_assigned(assigned, generation_id)

    async def _stop_standby_producers(self, assigned: Any) -> None:
        """Faust keeps the producer of a partition that turns standby, and uses it after its new owner has fenced it."""
        transactions: Any = self.transactions
        active = transactions._tps_to_transactional_ids(assigned)
        await transactions._stop_transactions(set(transactions.producer._transaction_producers) - active)

    async def seek_to_committed(self) -> Any:
        """Continue at the first decision that is not finished. Faust also calls this after it has dropped a fetch."""
        async with self._fetch_lock:
            committed = await super().seek_to_committed()
            decision_partitions = [tp for tp in committed if self._find_decisions_topic(tp) is not None]
            if decision_partitions:
                for tp, earliest in (await self.earliest_offsets(*decision_partitions)).items():
                    await self._resume(tp, committed[tp], earliest)
            return committed

    async def _resume(self, tp: Any, committed: int | None, earliest: int) -> None:
        """Seek far enough back to read the checkpoint that precedes the first decision to deliver."""
        progress = self._progress.get(tp)
        if progress is None:
            if committed is not None:
                start = committed
            elif self.app.conf.consumer_auto_offset_reset == "earliest":
                start = earliest
            else:
                start = await self.position(tp) or 0
            progress = self._progress[tp] = PartitionProgress(start)
        progress.rewind(is_log_whole=earliest == 0)
        await super().seek_wait({tp: get_lookback_offset(progress.position, earliest)})

    async def seek(self, partition: Any, offset: int) -> None:
        """Seek, without reporting the skipped decisions as missing."""
        async with self._seeking({partition: offset}):
            await super().seek(partition, offset)

    async def seek_wait(self, partitions: Any) -> None:
        async with self._seeking(partitions):
            await super().seek_wait(partitions)

    @asynccontextmanager
    async def _seeking(self, offsets: Mapping[Any, int]) -> AsyncIterator[None]:
        starts = {tp: offset for tp, offset in offsets.items() if tp in self._progress}
        async with self._fetch_lock if starts else nullcontext():
            yield
            self._progress.update({tp: PartitionProgress(offset) for tp, offset in starts.items()})

    # ---- fetching ---------------------------------------------------------------------------------------------------

    async def _getmany(self, active_partitions: Any, timeout: float) -> Any:
        async with self._fetch_lock:
            fetched = await super()._getmany(active_partitions, timeout)
            records = {tp: batch for tp, batch in fetched.items() if self._find_decisions_topic(tp) is None}
            self._collect_acks()
            for tp, progress in list(self._progress.items()):
                await self._add_records(tp, progress, fetched.get(tp, []))
                # Skipping causes a commit, but a worker that stops or rebalances may have ended its last transaction.
                if self.flow_active:
                    progress.skip_markers(self._thread.fetch_positions.get(tp, 0))  # Kafka's transaction markers
                # Faust drops the remainder of a batch when the app pauses the partition, so offer it again.
                if progress.undelivered and tp in active_partitions:
                    records[tp] = list(progress.undelivered)
                    self._read_offset[tp] = None  # or Faust would drop what it has seen before a seek
            return records

    async def _add_records(self, tp: Any, progress: PartitionProgress[Any], records: list[Any]) -> None:
        """Raises LogError if decisions are missing."""
        topic = self._find_decisions_topic(tp)
        assert topic is not None
        for record in records:
            try:
                seal_fields = await topic.glance(record)
            except DecodeError:
                seal_fields = None
            progress.add(record, seal_fields)
            if progress.lost_seq is not None:
                raise lost_decisions_error(tp.topic, tp.partition, progress.lost_seq)
        watch = progress.gap_watch
        if watch is not None and watch.is_cut_off():
            if watch.end_offset is None:
                watch.end_offset = (await self.highwaters(tp))[tp]
            if self._thread.fetch_positions.get(tp, 0) >= watch.end_offset:
                raise lost_decisions_error(tp.topic, tp.partition, watch.seq)

    def _to_message(self, tp: Any, record: Any) -> Any:
        if tp in self._progress:
            self._progress[tp].mark_delivered(record)
        return super()._to_message(tp, record)

    async def _add_gap(self, tp: Any, offset_from: int, offset_to: int) -> None:
        if self._find_decisions_topic(tp) is None:  # `PartitionProgress` needs no record of the gaps in offsets
            await super()._add_gap(tp, offset_from, offset_to)

    # ---- committing -------------------------------------------------------------------------------------------------

    def _collect_acks(self) -> None:
        if self.app.agents.should_stop:
            return  # Faust also acknowledges the record of a handler that it cancels
        for tp, progress in self._progress.items():
            progress.acknowledge(self._acked[tp], self._committed_offset[tp] or 0)
            self._acked[tp].clear()
            self._acked_index[tp].clear()

    def stop_flow(self) -> None:
        """Collect the acknowledgements before a shutdown cancels the agents."""
        self._collect_acks()
        super().stop_flow()

    async def _wait_for_ack(self, timeout: float) -> None:
        """At shutdown, first acknowledge batches whose `async for` loop has exited, or the wait would hang."""
        if self.app.should_stop and not self.flow_active:
            transport: Any = self.transport
            await transport.open_batches.close_abandoned()
        await super()._wait_for_ack(timeout)

    def _filter_tps_with_pending_acks(self, topics: Any = None) -> Any:
        self._collect_acks()
        return super()._filter_tps_with_pending_acks(topics)

    def _new_offset(self, tp: Any) -> int | None:
        if self._find_decisions_topic(tp) is None:
            return super()._new_offset(tp)
        progress = self._progress.get(tp)
        return None if progress is None else progress.pop_offset_to_commit()

    async def _commit_offsets(self, offsets: Any, start_new_transaction: bool = True) -> bool:
        """Send the outputs of the processed records first, or a rebalance or crash could lose them."""
        producer: Any = self.app.producer
        if self.app.tables and not await _drain_send_buffer(producer.buffer):
            return False
        if self.in_transaction:
            await producer.flush()  # what is sent to an `EventTopic` bypasses Faust's transactions
        return await super()._commit_offsets(offsets, start_new_transaction)

    async def commit_and_end_transactions(self) -> None:
        """Wait for any periodic commit, or Faust would skip this final one before a rebalance or shutdown."""
        while self._commit_fut is not None:
            await asyncio.wait([self._commit_fut])
        await super().commit_and_end_transactions()


def has_committed_consumer(app: Any) -> bool:
    return isinstance(app.consumer, _CommittedConsumer)


def install_consumer(app: faust.App, decisions_topic_class: type) -> None:
    """Make the app read only committed records from all its topics, whatever its `processing_guarantee` is."""
    transport: Any = app.transport
    if transport.Consumer is not _CommittedConsumer:
        transport.Consumer = _CommittedConsumer
        transport.decision_topics = {}  # by name. Each DecisionsTopic adds itself
        transport.open_batches = OpenBatches(decisions_topic_class)
        conf: Any = app.conf
        with warnings.catch_warnings(action="ignore", category=AlreadyConfiguredWarning):
            conf.Stream = transport.open_batches.extend(conf.Stream)  # makes `stream.take()` survive an agent's restart
