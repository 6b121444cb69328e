"""Random access to decisions and tool calls in a long Kafka log.

Clients refer to a decision by `seq`, its consecutive number in the partition, but Kafka can only seek to an offset.
So `fetch_decision` has to search. It keeps the (seq, offset) pairs that it sees as *anchors*, for later guesses.

Every record read here is *committed*: Kafka shows it to `read_committed` consumers. That is not enough, because a
delayed commit request can expose part of a transaction. A decision is valid only once it is also *sealed*, that is,
followed by the checkpoint with which the processor ends each transaction. An unsealed one can have the same `seq` as a
later, valid one. `fetch_decision` may use it as an anchor, but never returns it.
"""

import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import chain, takewhile
from typing import NamedTuple

from confluent_kafka import Message
from confluent_kafka.admin import AdminClient

from epochfence.errors import LogError
from epochfence.log.committed_decision import (
    NEARBY_MAX_BYTES,
    CommittedDecision,
    collect_newest_by_key,
    decode_committed,
)
from epochfence.log.interface import Bounds, CommittedRecord, TopicLayout
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, no_response_error
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import search_config
from epochfence.log.kafka.reader import CommittedReader, KafkaHistory, Stopped, to_committed_record
from epochfence.log.kafka.seq_search import SeqAnchor, SeqSearch, add_anchor
from epochfence.log.sealed_range import filter_sealed
from epochfence.log.snapshots import LocatedSnapshot, OpenWork, fetch_snapshot_work, find_newest_snapshot
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import ToolCall
from epochfence.protocol.ledgers import LEDGER_PREFIX
from epochfence.settings import Settings
from epochfence.system.bounded_dict import BoundedDict
from epochfence.wire.codec import EventDecoder, OutputDecoder, SchemaLookup
from epochfence.wire.errors import DecodeError
from epochfence.wire.schemas import INPUT_TOPICS

_POLL_S = 0.1
_SCAN_TIMEOUT_S = 5.0
_SNAPSHOT_TIMEOUT_S = 20.0
_TAIL_OFFSETS = 4_000
_LAST_OFFSETS = 200
_NEARBY_RECORDS = 1_000
"""A distance that counts as short, in two independent searches:

- `_read_neighbors` scans on to the next requested decision if it is at most this many seqs ahead, to save a search.
- `_find_opening_offset` first steps back this many offsets, to look for the decision that opened a call.
"""
_BATCH_RECORDS = 500
"""Each poll releases the GIL, and a busy event loop then keeps it for 5 ms. So a poll takes all that has arrived."""
_PREFETCH_CACHE_SIZE = 2_000
_MAX_CACHED_RECORD_BYTES = 4_096
"""Bounds the prefetch cache at 8 MB."""
_LEDGER_KEY = LEDGER_PREFIX.encode()
"""Most records in an agent's `tool-calls` are ledger requests, which are seldom looked up."""


class _InputProgress(NamedTuple):
    """A decision's offset, and the offset of the first ToolCall still undecided at that point."""

    offset: int
    next_tool_call_offset: int


class PointLookup:
    """Finds single records in `decisions` and `tool-calls`. Thread-safe; searches run one at a time."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        layout: TopicLayout,
        schema_lookup: SchemaLookup,
        admin: AdminClient | None = None,
    ) -> None:
        self._decisions_topic = layout.decisions_topic
        self._tool_calls_topic = layout.input_topics[INPUT_TOPICS.index("tool-calls")]
        self._lock = threading.Lock()
        self._config = search_config(settings, bootstrap)
        self._admin = open_admin(settings, bootstrap) if admin is None else admin
        self._readers: dict[str, CommittedReader] = {}  # by topic
        self._anchors: defaultdict[int, list[SeqAnchor]] = defaultdict(list)  # by partition, sorted
        self._last_bounds: dict[int, Bounds] = {}  # by partition
        self._prefetched_tool_calls: BoundedDict[tuple[int, int], CommittedRecord] = BoundedDict(_PREFETCH_CACHE_SIZE)
        self._decoder = OutputDecoder(schema_lookup)
        self._decode_tool_call = EventDecoder("tool-calls", schema_lookup)

    def close(self) -> None:
        with self._lock:
            for reader in self._readers.values():
                reader.consumer.close()

    def _decode(self, record: CommittedRecord) -> CommittedDecision:
        return decode_committed(self._decisions_topic, record, self._decoder)

    def fetch_decision(self, partition: int, seq: int) -> CommittedDecision:
        """Find the decision with this `seq`, by guessing offsets until one is close enough to scan forward from.

        Raises LogError if there is none, and ClusterError if the cluster does not respond within 10 s.
        """
        with self._lock:
            # Asking for the bounds takes as long as a search, so do it only if the last ones have led nowhere.
            if partition in self._last_bounds:
                with suppress(LogError):
                    return self._search(partition, seq, self._last_bounds[partition])
            self._last_bounds[partition] = self._fetch_bounds(partition)
            return self._search(partition, seq, self._last_bounds[partition])

    def _search(self, partition: int, seq: int, bounds: Bounds) -> CommittedDecision:
        topic = self._decisions_topic
        anchors = self._anchors[partition]
        search = SeqSearch(seq, anchors, bounds)
        for guess in search.iter_guesses():
            with closing(self._read_records(topic, partition, guess)) as records:
                first = next(records, None)
                if first is None or first.offset >= search.high:
                    search.high = guess  # [guess, high) holds only transaction markers and aborted records
                    continue
                anchor = SeqAnchor(self._decode(first).decision.seq, first.offset)
                add_anchor(anchors, anchor)
                if search.should_scan_from(anchor):
                    committed = self._scan_to_seq(chain([first], records), seq)
                    if committed is not None:
                        return committed
            search.narrow(guess, anchor)
        problem = f"has no decision with seq {seq}, or no checkpoint seals it yet"
        if bounds.earliest > 0:
            problem += (
                f". Its records before offset {bounds.earliest} are gone. Unless they were archived, decisions were "
                "lost, and only `epochfence import` of a backup brings them back"
            )
        raise LogError(f"{topic}[{partition}] {problem}. `epochfence audit verify` shows more")

    def fetch_decisions(self, partition: int, seqs: list[int]) -> list[CommittedDecision]:
        """Like `fetch_decision`, for ascending `seqs`. Nearby decisions share one read."""
        decisions: list[CommittedDecision] = []
        while len(decisions) < len(seqs):
            decisions.append(self.fetch_decision(partition, seqs[len(decisions)]))
            with self._lock:
                decisions += self._read_neighbors(decisions[-1], seqs[len(decisions) :])
        return decisions

    def _read_neighbors(self, origin: CommittedDecision, seqs: list[int]) -> Iterator[CommittedDecision]:
        """Scan forward from `origin` and yield the requested decisions, until the next one is too far ahead."""
        current_seq = origin.decision.seq
        with closing(self._read_sealed(origin.partition, origin.offset)) as records:
            numbered = enumerate(records, current_seq)
            for seq in seqs:
                if not 0 < seq - current_seq <= _NEARBY_RECORDS:
                    return
                record = next((record for record_seq, record in numbered if record_seq == seq), None)
                committed = None if record is None else self._decode(record)
                if committed is None or committed.decision.seq != seq:
                    return
                yield committed
                current_seq = seq

    def fetch_newest_snapshot(self, partition: int, start: int = 0) -> LocatedSnapshot | None:
        """Return the newest snapshot (index of unfinished calls) at or after offset `start`, or None."""
        topic = self._decisions_topic
        with self._lock:
            deadline_s = time.monotonic() + _SNAPSHOT_TIMEOUT_S
            if topic not in self._readers:
                self._readers[topic] = CommittedReader(self._config, topic)
            history = KafkaHistory(
                partition, self._admin, self._config, lambda: time.monotonic() > deadline_s, readers=self._readers
            )
            bounds = Bounds(max(start, history.bounds(topic).earliest), history.fetch_stable_offset(topic))
            try:
                return find_newest_snapshot(history, topic, self._decoder, bounds)
            except Stopped:  # the deadline has passed
                return None

    def fetch_open_work(self, partition: int, start: int, tool_prefix: str) -> OpenWork | None:
        """Return the open work: the decisions about the calls that the newest snapshot lists as unfinished.

        This spares a reader the scan from offset `start`: it applies them, and continues at the result's `read_from`.
        Return None if no snapshot lets it skip anything.
        """
        topic = self._decisions_topic
        located = self.fetch_newest_snapshot(partition, start)
        if located is None:
            return None
        with self._lock:
            first = self._read_first(topic, partition, start) if start and located.snapshot.entries else None
        first_seq = 0 if first is None else self._decode(first).decision.seq
        work = fetch_snapshot_work(located, partial(self.fetch_decisions, partition), tool_prefix, first_seq)
        return work if work is not None and work.read_from > start else None

    def _fetch_bounds(self, partition: int) -> Bounds:
        return KafkaHistory(partition, self._admin, self._config).bounds(self._decisions_topic)

    def _scan_to_seq(self, records: Iterator[CommittedRecord], seq: int) -> CommittedDecision | None:
        for record in filter_sealed(records, self._decoder):
            try:
                current_seq = self._decoder.peek(record.value).seq
            except DecodeError:
                continue
            if current_seq == seq:
                return self._decode(record)
            if current_seq > seq:
                break
        return None

    def _read_sealed(self, partition: int, offset: int) -> Generator[CommittedRecord, None, None]:
        with closing(self._read_records(self._decisions_topic, partition, offset)) as records:
            yield from filter_sealed(records, self._decoder)

    def fetch_tool_call(self, partition: int, offset: int) -> ToolCall:
        """Return the ToolCall at this offset. Raises LogError if there is none, and ClusterError on timeout."""
        topic = self._tool_calls_topic
        with self._lock:
            record = self._prefetched_tool_calls.get((partition, offset))
            if record is None:
                record = self._read_first_and_prefetch(topic, partition, offset)
        event = None
        if record is not None and record.offset == offset:
            event = self._decode_tool_call(record.key, record.value)
        if not isinstance(event, ToolCall):
            raise LogError(f"{topic}[{partition}]@{offset} does not exist any more, or is not a ToolCall")
        return event

    def _read_first_and_prefetch(self, topic: str, partition: int, offset: int) -> CommittedRecord | None:
        """Like `_read_first`, but cache the following calls: after an outage, adjacent ones are undone together."""
        with closing(self._read_batches(topic, partition, offset)) as batches:
            records = list(map(to_committed_record, next(batches, [])))
        for record in records:
            if len(record.value or b"") <= _MAX_CACHED_RECORD_BYTES and not (record.key or b"").startswith(_LEDGER_KEY):
                self._prefetched_tool_calls[partition, record.offset] = record
        return records[0] if records else None

    def fetch_earlier_decisions(
        self, later: CommittedDecision, stop_at: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """Return the same call's decisions before `later`, oldest first.

        Call ids can be reused, so the `incarnation` must match too: the offset of the ToolCall that opened the call.
        Stops after the first decision that satisfies `stop_at`. Raises ClusterError if the scan exceeds 5 s.
        """
        key = later.decision.call_id.encode()
        decisions: list[CommittedDecision] = []
        deadline_s = time.monotonic() + _SCAN_TIMEOUT_S
        with self._lock, closing(self._read_sealed(later.partition, self._find_opening_offset(later))) as records:
            for record in records:
                if record.offset >= later.offset:
                    break
                if record.key == key:
                    earlier = self._decode(record)
                    if earlier.decision.incarnation == later.decision.incarnation:
                        decisions.append(earlier)
                        if stop_at(earlier) or earlier.decision.call_seq + 1 >= later.decision.call_seq:
                            break  # `call_seq` numbers one call's decisions, so it shows when none is left
                elif time.monotonic() > deadline_s:
                    action = f"read {self._decisions_topic}[{later.partition}] from @{record.offset} on"
                    raise no_response_error(action, "there are too many records")
        return decisions

    def fetch_nearby_decisions(self, later: CommittedDecision, distance: int) -> list[CommittedDecision]:
        """Return the call id's decisions among about `distance` before `later`, up to the newest NEARBY_MAX_BYTES."""
        key = later.decision.call_id.encode()
        with self._lock:
            earliest = self._fetch_bounds(later.partition).earliest
            start = max(earliest, later.offset - 2 * distance)  # each decision may be followed by a marker
            with closing(self._read_sealed(later.partition, start)) as records:
                matches = collect_newest_by_key(takewhile(lambda record: record.offset < later.offset, records), key)
        return [self._decode(record) for record in matches]

    def fetch_last(self, partition: int, offset: int) -> list[Decision]:
        """Return the last few dozen decisions before `offset`."""
        return [self._decode(record).decision for record in self.fetch_tail(partition, offset, _LAST_OFFSETS)]

    def fetch_tail(self, partition: int, offset: int, distance: int = _TAIL_OFFSETS) -> list[CommittedRecord]:
        """Return the last few thousand decisions before `offset`, or an empty list on timeout."""
        deadline_s = time.monotonic() + _SCAN_TIMEOUT_S
        newest: deque[CommittedRecord] = deque()
        size = 0
        with self._lock:
            earliest = self._fetch_bounds(partition).earliest
            with closing(self._read_sealed(partition, max(earliest, offset - distance))) as records:
                for record in takewhile(lambda record: record.offset < offset, records):
                    if time.monotonic() > deadline_s:
                        return []
                    newest.append(record)
                    size += len(record.value or b"")
                    while size > NEARBY_MAX_BYTES:
                        size -= len(newest.popleft().value or b"")
        return list(newest)

    def _find_opening_offset(self, later: CommittedDecision) -> int:
        """Return where to scan from for the call's opening: its first decision, which accepted its ToolCall.

        The offset is at or before that decision, and after the previous ToolCall's. The processor decides `tool-calls`
        in offset order, so search for the point where it passed this call's offset.
        """
        tool_call_offset = later.decision.incarnation
        assert tool_call_offset is not None, "a call that was opened has one"
        low = self._fetch_bounds(later.partition).earliest
        high = later.offset
        step = _NEARBY_RECORDS
        has_overshot = False
        while low < high:
            # Most calls are recent, so step back exponentially before bisecting.
            guess = (low + high) // 2 if has_overshot else max(low, high - step)
            progress = self._read_input_progress(later.partition, guess, later.offset)
            if progress is None or progress.next_tool_call_offset > tool_call_offset:
                high = guess
                step *= 4
            else:
                low = progress.offset + 1
                has_overshot = True
        return low

    def _read_input_progress(self, partition: int, offset: int, end: int) -> _InputProgress | None:
        """Return the processor's position in `tool-calls`, from the first decision in [offset, end) that shows it."""
        with closing(self._read_records(self._decisions_topic, partition, offset)) as records:
            for record in records:
                if record.offset >= end:
                    break
                decision = self._decode(record).decision
                if decision.input.topic == self._tool_calls_topic:
                    return _InputProgress(record.offset, decision.input.offset + 1)
                if decision.checkpoint is not None:
                    inputs = decision.checkpoint.inputs
                    (position,) = (position for position in inputs if position.topic == self._tool_calls_topic)
                    return _InputProgress(record.offset, position.next_offset)
        return None

    def fetch_newest_checkpoint(self, partition: int) -> Checkpoint | None:
        """Return a checkpoint from the partition's tail, or None if it has no decisions.

        Normally this is the newest. After an aborted transaction it may be an older one, and its seal is not checked.
        """
        topic = self._decisions_topic
        with self._lock:
            bounds = self._fetch_bounds(partition)
            distance = 2  # the last decision and the marker that commits it
            while True:
                start = max(bounds.earliest, bounds.high_watermark - distance)
                with closing(self._read_records(topic, partition, start)) as records:
                    for record in records:
                        checkpoint = self._decode(record).decision.checkpoint
                        if checkpoint is not None:
                            return checkpoint
                if start == bounds.earliest:
                    return None
                distance *= 8

    def _read_first(self, topic: str, partition: int, offset: int) -> CommittedRecord | None:
        with closing(self._read_records(topic, partition, offset)) as records:
            return next(records, None)

    def _read_records(self, topic: str, partition: int, offset: int) -> Generator[CommittedRecord, None, None]:
        with closing(self._read_batches(topic, partition, offset)) as batches:
            yield from map(to_committed_record, chain.from_iterable(batches))

    def _read_batches(self, topic: str, partition: int, offset: int) -> Generator[list[Message], None, None]:
        """Yield the committed records from `offset` to the end. Raises ClusterError if none arrives for 10 s."""
        reader = self._readers.get(topic)
        if reader is None:
            reader = self._readers[topic] = CommittedReader(self._config, topic)
        reader.assign({partition: offset})
        deadline = time.monotonic() + RESPONSE_TIMEOUT_S
        try:
            while time.monotonic() < deadline:
                if messages := reader.poll_batch(_BATCH_RECORDS, _POLL_S):
                    yield messages
                    deadline = time.monotonic() + RESPONSE_TIMEOUT_S
                if reader.eof_offsets:
                    return
        finally:
            reader.consumer.unassign()
        raise no_response_error(f"read {topic}[{partition}]@{offset}", "no record arrived")
