"""A client's connection to a log stored in Kafka.

All calls share one producer and one background consumer, the follower. It tails the `decisions` topic and serves the
per-call watches, the cache of recent records, and the `read` iterators that have caught up (`kafka_feed.py`). Blocking
queries for older records run in a dedicated lookup thread.

Only sealed decisions are returned: those followed by the checkpoint that ends their transaction. The others are void.
"""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from confluent_kafka import IsolationLevel, KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.admin import OffsetSpec

from epochfence.clients.cluster_retries import pauses_s
from epochfence.clients.connections.interface import Appended, Batch, ConnectionClosedError, Home, LogConnection
from epochfence.clients.connections.kafka_feed import Feed
from epochfence.clients.connections.log_reader import BatchPastVoid
from epochfence.clients.reading.epoch_table import read_table
from epochfence.clients.reading.group_reading import PositionsOf, SharedReading
from epochfence.errors import AccessError, ClusterError, EpochfenceError
from epochfence.log.committed_decision import CommittedDecision, decision_of
from epochfence.log.interface import CommittedRecord, look_back_from
from epochfence.log.kafka.acls_by_role import TOPIC, Right, in_words, missing_rights, refuse_without
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, list_offsets, missing_right
from epochfence.log.kafka.archive_location import noted_folder
from epochfence.log.kafka.async_reader import CommittedReading
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.input_topics import InputTopics, Outgoing
from epochfence.log.kafka.options import (
    reader_config,
    sharing_reader_config,
    waiting_sender_config,
)
from epochfence.log.kafka.point_lookup import PointLookup
from epochfence.log.kafka.producer import EventProducer
from epochfence.log.kafka.reader import Fetched, KafkaHistory
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_facts import topic_facts
from epochfence.log.recent_records import RecentRecords
from epochfence.log.sealed_records import Sealed, SealedRecords
from epochfence.log.topics import Role, topic_name
from epochfence.logger import Log
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.ledgers import is_request
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.system.abandoned_tasks import stop_if_abandoned
from epochfence.system.thread_pool import ThreadPool
from epochfence.system.threads import in_thread
from epochfence.system.time_slices import map_chunks, map_items
from epochfence.wire.codec import OutputDecoder, frame

log = Log()

Returned = TypeVar("Returned")

_POLL_S = 0.1
_POLLING_S = 1.0
_FULL_PAUSE_S = 0.01
_GIVE_UP_S = 60.0
_DECIDED_WITHIN_S = 5.0
_RIGHT_ASKED_EVERY_S = 2.0
"""How long the ACL check before a tool start is cached. A rejected write also reveals a missing ACL."""
_READ_IN_FULL = 2_000
"""Up to this lag, reading every record is faster than finding a snapshot."""
_LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]


class KafkaConnection(LogConnection):
    """A Connection to a Kafka cluster. `epochfence.clients.connect` opens and closes it.

    A client cannot miss the decision about its event: the follower's start offsets are fixed before the first append,
    and a call is watched before its event is appended.
    """

    def __init__(self, settings: Settings, bootstrap: str) -> None:
        """Connect to the cluster. This blocks, so call it in a thread.

        Raises UsageError if a topic is missing, AccessError if an ACL is missing, and ClusterError.
        """
        super().__init__(settings.topic_prefix)
        self.error_messages = settings.error_messages
        self._max_body_bytes = settings.max_body_bytes
        self._settings = settings
        self._bootstrap = bootstrap
        self._admin = open_admin(settings, bootstrap)
        try:
            reader = reader_config(settings, bootstrap)
            self._facts = topic_facts(self._admin, reader, settings.topic_prefix, refuse_copy=True)
            self._inputs = InputTopics(settings, bootstrap, self._admin, self._facts.partition_count)
            decisions = self._facts.decisions_topic
            missing = missing_rights(self._admin, "reader", settings.topic_prefix, (TOPIC,))  # every client reads
            if Right(TOPIC, decisions, "READ") in missing:
                raise missing_right(f"read {decisions}", f"READ on the topic {decisions}")
            self._rights_warned_of: set[Right] = set()
            self._checked_roles: set[Role] = set()
            self._warn_of("reader", missing)
            self._lookup = TopicSchemaLookup(settings, bootstrap, self._admin)
            self._positions = self._read_last_stable_offsets()
        except BaseException:
            close_admin(self._admin)
            raise
        self._points = PointLookup(settings, bootstrap, self._facts, self._lookup, self._admin)
        self._producer = EventProducer(waiting_sender_config(settings, bootstrap))
        decoder = OutputDecoder(self._lookup)
        self._decoder = decoder
        self._sealed = SealedRecords(self._facts.decisions_topic, self._decoder)
        # Do not capture `self`: if `connect` is cancelled, only reference counting closes the Kafka clients.
        self._recent = RecentRecords(lambda record: decision_of(decisions, record, decoder))
        self._began = dict(self._positions)
        """Partition -> offset of `decisions` at which the follower started."""
        self._feeds: set[Feed] = set()
        self._is_following = False
        self._looking_back: dict[int, asyncio.Task[None]] = {}
        self._unacknowledged: set[asyncio.Future[Appended]] = set()
        self._undecided_since_s: dict[int, float] = {}
        """Partition -> monotonic time of the first append since that partition's last decision."""
        self._poller = ThreadPool(1, "epochfence-producer")
        # A dedicated thread keeps a backlog of lookups from exhausting the shared pool.
        self._lookups = ThreadPool(1, "epochfence-lookup")
        self._barriers = ThreadPool(1, "epochfence-barrier")
        self._tasks: list[asyncio.Task[None]] = []
        self._closing = False
        self._failure: Exception | None = None
        """Set once polling the producer has failed permanently."""

    async def __aenter__(self) -> "KafkaConnection":
        self.home = Home()
        self._loop = self.home.loop
        self._tasks = [self._loop.create_task(self._poll_producer()), self._loop.create_task(self._follow())]
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, at: Any) -> None:
        """Wait for running requests, and up to 10 s more for acknowledgements. Then close the clients."""
        if not self.home.is_this_process:
            return
        self._closing = True
        self._watches.fail(ConnectionClosedError())
        try:
            await asyncio.gather(*self._tasks, return_exceptions=True)
            await self._loop.run_in_executor(self._poller, self._producer.flush, ANSWER_TIMEOUT_S)
        except Exception as error:  # noqa: BLE001 - events without an acknowledgement fail below
            log.warning("not every event was acknowledged", why=str(error), kind=type(error).__name__)
        finally:
            why = "the connection was closed before the event was acknowledged. The event may be in the log"
            for pending in list(self._unacknowledged):
                _fail(pending, ClusterError(why))
            # The threads close the clients even if this task is cancelled.
            closed = [
                self._run_last_job(self._poller, self._producer.close),
                self._run_last_job(self._lookups, self._end_lookups),
            ]
        await asyncio.shield(asyncio.gather(*map(asyncio.wrap_future, closed)))

    @staticmethod
    def _run_last_job(thread: ThreadPool, job: Callable[[], None]) -> "Future[None]":
        done = thread.submit(job)
        thread.shutdown(wait=False)
        return done

    def _end_lookups(self) -> None:
        """Close the Kafka clients used by the lookup thread. Must run in that thread."""
        self._barriers.shutdown(wait=True)
        self._points.close()
        close_admin(self._admin)

    async def _in_lookup_thread(self, ask: Callable[..., Returned], *arguments: Any) -> Returned:
        """Run a blocking query. Queued queries fail on close, so closing waits only for the running one."""

        def unless_closed() -> Returned:
            self._refuse_closed()
            return ask(*arguments)

        self._refuse_closed()
        return await self._loop.run_in_executor(self._lookups, unless_closed)

    def _refuse_closed(self) -> None:
        if self._closing:
            raise ConnectionClosedError

    # ---- appending ----------------------------------------------------------------------------------------------

    async def append(self, event: Event) -> Appended:
        """Write an event, and return its position once all required replicas have it.

        Raises ClusterError if no acknowledgement arrives, in which case the event may still have been written.
        """
        stop_if_abandoned()
        if not self._inputs.is_writable(type(event)):
            await self.require_right_to_write(type(event))
        outgoing = self._inputs.outgoing(event)
        acknowledged: asyncio.Future[Appended] = self._loop.create_future()

        def delivered(error: KafkaError | None, message: Message | None) -> None:
            if error is not None:
                self._loop.call_soon_threadsafe(self._undecided_since_s.pop, outgoing.partition, None)
                self._loop.call_soon_threadsafe(_fail, acknowledged, self._inputs.error(outgoing, error))
            else:
                offset = None if message is None else message.offset()
                assert offset is not None
                place = Appended(outgoing.topic, outgoing.partition, offset)
                self._loop.call_soon_threadsafe(self._acknowledge, acknowledged, place)

        while not self._produce(outgoing, delivered):
            await asyncio.sleep(_FULL_PAUSE_S)
        self._undecided_since_s.setdefault(outgoing.partition, time.monotonic())
        self._unacknowledged.add(acknowledged)
        acknowledged.add_done_callback(self._unacknowledged.discard)
        place = await acknowledged
        if isinstance(event, ToolCall) and not is_request(event):
            written = replace(event, labels=dict(event.labels))
            self._recent.keep(("call", place.partition, place.offset), written, event.arguments)
        return place

    def require_progress(self) -> None:
        """Raise ClusterError if a partition has produced no decision within 5 s of an append."""
        for number, since_s in self._undecided_since_s.items():
            if time.monotonic() - since_s > _DECIDED_WITHIN_S:
                raise ClusterError(
                    f"partition {number} gives no decision. Is a processor running? `epochfence doctor` shows it"
                )

    async def require_right_to_write(self, kind: type[Event]) -> None:
        """Raise AccessError unless this connection may write events of type `kind`. Success is cached for 2 s."""
        if not self._inputs.is_writable(kind, _RIGHT_ASKED_EVERY_S):
            await self._in_lookup_thread(self._require_right_to_write, kind)

    def _require_right_to_write(self, kind: type[Event]) -> None:
        # A planner's ACLs are checked on its first call instead of at startup.
        if kind is ToolCall:
            self._check_rights("planner")
        self._inputs.require_right_to_write(kind)

    async def check_rights(self, role: Role) -> None:
        """Log the role's missing topic ACLs, once. Raises AccessError if the "agent" role is missing a WRITE ACL."""
        await self._in_lookup_thread(self._check_rights, role)

    def _check_rights(self, role: Role) -> None:
        if role in self._checked_roles:
            return
        prefix = self._settings.topic_prefix
        missing = missing_rights(self._admin, role, prefix, (TOPIC,))
        # Without write access, an agent would run tools that it can neither abort nor undo.
        if role == "agent":
            refuse_without(role, [right for right in missing if right.operation == "WRITE"])
        self._checked_roles.add(role)
        # A planner needs this ACL only to run tools itself, and `Planner.run` checks it then.
        writing_results = Right(TOPIC, topic_name(prefix, "results"), "WRITE")
        self._warn_of(role, [right for right in missing if right != writing_results])

    def _warn_of(self, role: Role, missing: list[Right]) -> None:
        """Log each missing ACL once."""
        if new := [right for right in missing if right not in self._rights_warned_of]:
            self._rights_warned_of.update(new)
            log.warning("a right is missing, and work that needs it will fail", why=in_words(role, new))

    def _acknowledge(self, acknowledged: "asyncio.Future[Appended]", place: Appended) -> None:
        # A partition's acknowledgements arrive in order, so this offset never decreases.
        self._written[place.topic, place.partition] = place.offset
        if not acknowledged.done():  # its caller may have been cancelled
            acknowledged.set_result(place)

    def _produce(self, outgoing: Outgoing, delivered: Any) -> bool:
        """Enqueue the event. Return False if the producer's queue is full."""
        self._refuse_closed()
        if self._failure is not None:
            raise self._failure
        topic, partition, key, value = outgoing
        try:
            self._producer.produce(topic, value, key, partition, delivered)
        except BufferError:
            return False
        except KafkaException as error:
            raise self._inputs.error(outgoing, error.args[0]) from None
        return True

    async def _poll_producer(self) -> None:
        """Poll for delivery reports until the connection closes.

        Appends would hang without this task, so it retries on errors. After a minute of continuous errors, it fails all
        appends and watches.
        """
        pauses = pauses_s()
        failing_since_s = math.inf
        while not self._closing:
            try:
                await self._loop.run_in_executor(self._poller, self._poll_for_a_while)
                pauses = pauses_s()
                failing_since_s = math.inf
                self.outage.note_success("writing")
            except Exception as error:  # noqa: BLE001 - senders wait for acknowledgements, so polling must go on
                self.outage.note_failure("writing", f"no acknowledgements: {error!r}")
                failing_since_s = min(failing_since_s, time.monotonic())
                if time.monotonic() - failing_since_s > _GIVE_UP_S:
                    self._give_up(error)
                    return
                await asyncio.sleep(next(pauses))

    def _give_up(self, error: Exception) -> None:
        """Fail all current and future watches and appends with this error."""
        self._failure = error
        self._watches.fail(error)
        for pending in list(self._unacknowledged):
            _fail(pending, error)

    def _poll_for_a_while(self) -> None:
        """Poll for one second only, because a program that exits without closing the connection joins this thread."""
        end = time.monotonic() + _POLLING_S
        while not self._closing and time.monotonic() < end:
            self._producer.poll(_POLL_S)

    # ---- reading ------------------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Run the follower, resuming from the same offsets after transient errors.

        It retries indefinitely, because callers have their own timeouts.
        """
        pauses = pauses_s()
        try:
            while not self._closing:
                reached = dict(self._positions)
                try:
                    with self._feeding():
                        await self._follow_from(self._positions)
                except (ClusterError, AccessError, RuntimeError, MemoryError) as error:
                    # RuntimeError means that the consumer's thread could not be started.
                    self.outage.note_failure("reading", f"decisions cannot be read at the moment: {error}")
                    if self._positions != reached:
                        pauses = pauses_s()
                    await asyncio.sleep(next(pauses))
        except Exception as error:
            self.outage.note_failure("reading", f"decisions cannot be read: {error}")
            self._watches.fail(error)
            raise

    @contextmanager
    def _feeding(self) -> Iterator[None]:
        """When the follower stops, send readers back to their own consumers, where they see any error directly."""
        try:
            yield
        finally:
            self._is_following = False
            for feed in self._feeds:
                feed.break_off()

    async def _follow_from(self, positions: dict[int, int]) -> None:
        """Tail `decisions` until the connection closes, decoding only the records of watched calls.

        `positions` is updated in place, so that a retry can resume from it.
        """
        config = reader_config(self._settings, self._bootstrap)
        topic = self._facts.decisions_topic
        async with _closing(CommittedReading(config, topic, positions)) as reading:
            while not self._closing:
                fetched = await reading.fetch()
                for record in fetched.records:
                    for sealed in self._sealed.take(record):
                        self._recent.follow(sealed)
                        if self._watches.wants(sealed.key):
                            self._watches.deliver(sealed.key, decision_of(topic, sealed, self._decoder))
                    positions[record.partition] = record.offset + 1
                    self._undecided_since_s.pop(record.partition, None)
                positions |= fetched.next_offsets
                if fetched.next_offsets:
                    self._is_following = True
                    self.outage.note_success("reading")
                for feed in self._feeds:
                    feed.offer(fetched)

    def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Stream batches of sealed decisions indefinitely. Partitions not in `start` are read from the beginning."""
        return self.read_about(start, "")

    async def read_about(self, start: Mapping[int, int], tool_prefix: str) -> AsyncIterator[Batch]:
        """Like `read`, but omit most decisions about tools whose names do not start with `tool_prefix`."""
        self._refuse_closed()
        begin, end = await in_thread(self._read_bounds)
        positions = {number: start.get(number, offset) for number, offset in begin.items()}
        behind = {number for number, offset in positions.items() if offset < end[number]}
        topic = self._facts.decisions_topic
        decoder = OutputDecoder(self._lookup)
        decode = partial(decision_of, topic, decoder=decoder)
        sealed_records = SealedRecords(topic, decoder, positions)
        # A position in a deleted range is not moved forward, so that the fetch reports the missing decisions.
        read_from = {number: look_back_from(offset, begin[number]) for number, offset in positions.items()}
        async with aclosing(self._fetches(read_from, lambda: sealed_records.to_pause(positions))) as fetches:
            async for fetched in fetches:
                self._refuse_closed()
                sealed = await _seal_in_slices(sealed_records, fetched) if behind else sealed_records.of(fetched)
                behind -= {number for number, offset in sealed.read_to.items() if offset >= end[number]}
                decisions = await map_items(decode, _about(sealed.records, tool_prefix))
                yield _batch(decisions, sealed, caught_up=not behind)

    async def _fetches(self, start: dict[int, int], to_pause: Callable[[], set[int]]) -> AsyncGenerator[Fetched, None]:
        """Yield fetches from a private consumer while catching up, then from the follower (see `kafka_feed.py`)."""
        config = reader_config(self._settings, self._bootstrap)
        reached: dict[int, int] = {}
        feed = Feed()
        self._feeds.add(feed)
        try:
            while True:
                self._refuse_closed()
                async with _closing(CommittedReading(config, self._facts.decisions_topic, start | reached)) as reading:
                    while not feed.continues(reached):
                        if feed.is_broken and self._is_following:
                            feed.begin_at(self._positions)
                        fetched = await reading.fetch()
                        reached |= fetched.next_offsets
                        yield fetched
                        reading.pause(to_pause())
                while not feed.is_broken:
                    fetched = await feed.take(reached)
                    reached |= fetched.next_offsets
                    yield fetched
        finally:
            self._feeds.discard(feed)

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """Fast-forward to the newest snapshots, returning only the decisions about unfinished calls."""
        return await self.open_work(start, "")

    async def open_work(self, start: Mapping[int, int], tool_prefix: str) -> Batch:
        """Like `skip_finished`, but only for tools whose names start with `tool_prefix`."""
        decisions: list[CommittedDecision] = []
        next_offsets = {}
        for number in range(self.partition_count):
            position = start.get(number, 0)
            if self._positions[number] - position <= _READ_IN_FULL:
                continue
            work = await self._in_lookup_thread(self._points.open_work, number, position, tool_prefix)
            if work is not None:
                decisions += work.decisions
                next_offsets[number] = work.read_from
        return Batch(decisions, next_offsets, caught_up=False)

    async def committed_ends(self) -> Mapping[int, int]:
        """Fetch the offset of each partition's last transaction marker.

        Waiting for the offset after it would need another fetch, which can block for `fetch.wait.max.ms`.
        """
        self._refuse_closed()
        stable = await self._loop.run_in_executor(self._barriers, self._read_last_stable_offsets)
        return {number: offset - 1 for number, offset in stable.items()}

    async def offsets_at(self, timestamp_ms: int) -> Mapping[int, int]:
        """Fetch each partition's offset of the first decision at or after `timestamp_ms`."""
        config = reader_config(self._settings, self._bootstrap)
        topic = self._facts.decisions_topic
        histories = {number: KafkaHistory(number, self._admin, config) for number in range(self.partition_count)}
        return {
            number: await self._in_lookup_thread(history.offset_at, topic, timestamp_ms)
            for number, history in histories.items()
        }

    async def archived_to(self) -> Mapping[int, int]:
        """Fetch each partition's first offset in `decisions`, or an empty mapping if the log has no archive."""
        folder = await in_thread(noted_folder, self._admin, reader_config(self._settings, self._bootstrap), self._facts)
        if folder is None:
            return {}
        first_offsets, _ = await in_thread(self._read_bounds)
        return first_offsets

    def share(self, group: str, positions_of: PositionsOf) -> SharedReading:
        """Read decisions as a member of the group `<prefix>view.<group>`. The caller closes it."""
        config = sharing_reader_config(self._settings, self._bootstrap, group)
        return SharedReading(config, self._facts.decisions_topic, positions_of, OutputDecoder(self._lookup))

    def _read_bounds(self) -> tuple[dict[int, int], dict[int, int]]:
        """Return the first offsets and high watermarks. Open transactions below a watermark may still commit."""
        begin = {}
        end = {}
        for number in range(self.partition_count):
            history = KafkaHistory(number, self._admin, {})
            begin[number], end[number] = history.bounds(self._facts.decisions_topic)
        return begin, end

    def _read_last_stable_offsets(self) -> dict[int, int]:
        topic = self._facts.decisions_topic
        asked = {TopicPartition(topic, number): _LATEST for number in range(self.partition_count)}
        ends = list_offsets(f"ask for the offsets of {topic}", self._admin, asked, IsolationLevel.READ_COMMITTED)
        return {place.partition: offset for place, offset in ends.items()}

    async def _recall(self, partition: int, search_memory: Callable[[], Returned | None]) -> Returned | None:
        """Search the cache, backfilling it on the first miss in a partition.

        A restarted process queries many of its predecessor's calls, and one bulk read is cheaper than a search for
        each.
        """
        self._refuse_closed()
        remembered = search_memory()
        if remembered is not None or not self._began.get(partition):
            return remembered
        if partition not in self._looking_back:
            self._looking_back[partition] = self._loop.create_task(self._look_back(partition))
            self._tasks.append(self._looking_back[partition])
        await asyncio.shield(self._looking_back[partition])
        return search_memory()

    async def _look_back(self, partition: int) -> None:
        """Cache the last few thousand decisions written before this connection opened."""
        with suppress(EpochfenceError):  # the caller's own search reports it
            self._recent.precede(
                await self._in_lookup_thread(self._points.last_before, partition, self._began[partition])
            )

    async def _find_checkpoint(self) -> Checkpoint | None:
        """The newest checkpoint of the first partition that has one."""
        for number in range(self.partition_count):
            if (checkpoint := await self._in_lookup_thread(self._points.newest_checkpoint, number)) is not None:
                return checkpoint
        return None

    async def tool_call(self, partition: int, offset: int) -> ToolCall:
        """Fetch the ToolCall at `offset`. Raises LogError if there is none."""
        self._refuse_closed()
        return await super().tool_call(partition, offset)

    async def _find_tool_call(self, partition: int, offset: int) -> ToolCall:
        return await self._in_lookup_thread(self._points.tool_call, partition, offset)

    async def _find_decision(self, partition: int, seq: int) -> CommittedDecision:
        return await self._in_lookup_thread(self._points.decision, partition, seq)

    async def _find_decisions_before(
        self, later: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        return await self._in_lookup_thread(self._points.before, later, enough)

    async def _find_decisions_near(self, later: CommittedDecision, back: int) -> list[CommittedDecision]:
        return await self._in_lookup_thread(self._points.near, later, back)

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """Read the calls that match the predicate `wanted` from the epoch table."""
        return await in_thread(self._read_calls, wanted)

    def _read_calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        partitions = read_table(self._settings, self._bootstrap, wanted=wanted)
        return [record for partition in partitions for record in partition.calls()]


async def _seal_in_slices(sealed_records: SealedRecords, fetched: Fetched) -> Sealed:
    """Pass a large fetch through the seal filter in chunks, so that the event loop stays responsive."""
    parts = await map_chunks(lambda chunk: sealed_records.of(Fetched(chunk, {}, set())), fetched.records)
    end = sealed_records.of(fetched._replace(records=[]))
    records: list[CommittedRecord] = []
    next_offsets: dict[int, int] = {}
    for part in (*parts, end):
        records += part.records
        next_offsets |= part.next_offsets
    return Sealed(records, next_offsets, end.read_to)


def _about(records: list[CommittedRecord], tool_prefix: str) -> list[CommittedRecord]:
    """Drop records that cannot be about a tool with this prefix, except the last one of each partition.

    A substring test avoids decoding. It is valid only for the current schema, in which every decision about a call
    contains the tool name.
    """
    if not tool_prefix:
        return records
    name = tool_prefix.encode()
    schema = frame("decision")
    last = {record.partition: record for record in records}
    return [
        record
        for record in records
        if not record.value
        or name in record.value
        or not record.value.startswith(schema)
        or record is last[record.partition]
    ]


def _batch(decisions: list[CommittedDecision], sealed: Sealed, *, caught_up: bool) -> Batch:
    if sealed.read_to.items() <= sealed.next_offsets.items():
        return Batch(decisions, sealed.next_offsets, caught_up)
    batch = BatchPastVoid(decisions, sealed.next_offsets, caught_up)
    batch.passed = sealed.read_to
    return batch


@asynccontextmanager
async def _closing(reading: CommittedReading) -> AsyncIterator[CommittedReading]:
    try:
        yield reading
    finally:
        # This also runs if the task is cancelled, because an open consumer keeps fetching. The consumer closes in its
        # thread, even if this task cannot wait for it.
        await reading.close()


def _fail(future: "asyncio.Future[Appended]", error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
