"""Random access to decisions and tool calls in a long Kafka log.

Kafka has no index by key, so the searches rely on these orderings:

- `seq` numbers a partition's decisions without gaps. Offsets grow faster, because transaction markers use them too.
- A call's *incarnation* is the offset of the ToolCall event that opened it, and ToolCalls are decided in offset order.

A decision is valid only once *sealed* by the checkpoint that ends its transaction. An invalid (*void*) decision can
have the same `seq` as a later, valid one (docs/protocol.md, "The seal").
"""

import threading
import time
from bisect import bisect_right, insort
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import partial
from itertools import chain, count, takewhile
from operator import attrgetter
from typing import NamedTuple

from confluent_kafka.admin import AdminClient

from epochfence.errors import LogError
from epochfence.log.committed_decision import NEARBY_BYTES, CommittedDecision, decision_of, newest_of_key
from epochfence.log.interface import Bounds, CommittedRecord, TopicFacts
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, no_answer
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import lookup_config
from epochfence.log.kafka.reader import CommittedReader, KafkaHistory, Stopped, committed_record
from epochfence.log.sealed_range import only_sealed
from epochfence.log.snapshots import FoundSnapshot, OpenWork, listed_work, newest_snapshot
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import ToolCall
from epochfence.settings import Settings
from epochfence.system.bounded_dict import BoundedDict
from epochfence.wire.codec import EventDecoder, OutputDecoder, SchemaLookup
from epochfence.wire.errors import DecodeError
from epochfence.wire.schemas import INPUT_TOPICS

_POLL_S = 0.1
_SCAN_S = 5.0
_SNAPSHOT_S = 20.0
_LAST_OFFSETS = 4_000
_READ_ON = 60
"""Scanning this many decisions is cheaper than another seek."""
_PLACES = 2_000
_NEAR = 1_000
"""The longest gap to scan between requested decisions, and the first step back when searching for a call's opening."""
_READ_AHEAD = 500
_KEPT_AHEAD = 2_000
_AHEAD_BYTES = 4_096
"""Bounds the prefetch cache at 8 MB."""


class _SeqAtOffset(NamedTuple):
    seq: int
    offset: int


class _DecidedUpTo(NamedTuple):
    """A decision's offset, and the offset of the first ToolCall still undecided at that point."""

    offset: int
    tool_calls: int


class PointLookup:
    """Finds single records in `decisions` and `tool-calls`. Thread-safe; searches run one at a time."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        facts: TopicFacts,
        lookup: SchemaLookup,
        admin: AdminClient | None = None,
    ) -> None:
        self._facts = facts
        self._lock = threading.Lock()
        self._config = lookup_config(settings, bootstrap)
        if admin is None:
            self._admin = open_admin(settings, bootstrap)
        else:
            self._admin = admin
        self._readers: dict[str, CommittedReader] = {}
        """One reader for each topic."""
        self._places: defaultdict[int, list[_SeqAtOffset]] = defaultdict(list)
        """Per partition, the sorted (seq, offset) pairs seen in earlier searches."""
        self._tool_calls_ahead: BoundedDict[tuple[int, int], CommittedRecord] = BoundedDict(_KEPT_AHEAD)
        """Keyed by (partition, offset)."""
        self._decoder = OutputDecoder(lookup)
        self._tool_calls = EventDecoder("tool-calls", lookup)

    def close(self) -> None:
        with self._lock:
            for reader in self._readers.values():
                reader.consumer.close()

    def decision(self, partition: int, seq: int) -> CommittedDecision:
        """Find the decision with this `seq` by interpolation search between known (seq, offset) anchors.

        Raises LogError if there is none, and ClusterError if the cluster does not respond within 10 s.
        """
        topic = self._facts.decisions_topic
        with self._lock:
            places = self._places[partition]
            low, high = self._bounds(partition)
            before, after = _around(places, seq, low, high)
            low = max(low, before.offset)
            if after is not None:
                high = after.offset
            for tries in count():
                if low >= high:
                    break
                # Aim slightly early, since scans only go forward. Bisect on every other attempt to bound the worst
                # case.
                guess = _guess(seq - _READ_ON // 4, before, after, low, high, halve=tries > 0 and tries % 2 == 0)
                with closing(self._records(topic, partition, guess)) as records:
                    first = next(records, None)
                    if first is None or first.offset >= high:
                        high = guess
                        continue
                    place = _SeqAtOffset(decision_of(topic, first, self._decoder).decision.seq, first.offset)
                    _remember(places, place)
                    if 0 <= seq - place.seq <= _READ_ON:
                        committed = self._read_on(chain([first], records), seq)
                        if committed is not None:
                            return committed
                if place.seq <= seq:
                    before = place
                    low = place.offset + 1
                else:
                    after = place
                    high = guess
        missing = f"has no decision with seq {seq}, or no checkpoint seals it yet"
        raise LogError(f"{topic}[{partition}] {missing}. `epochfence audit verify` shows more")

    def decisions(self, partition: int, seqs: list[int]) -> list[CommittedDecision]:
        """Like `fetch_decision`, for ascending `seqs`. Nearby decisions share one read."""
        found: list[CommittedDecision] = []
        while len(found) < len(seqs):
            found.append(self.decision(partition, seqs[len(found)]))
            with self._lock:
                found += self._neighbours(found[-1], seqs[len(found) :])
        return found

    def _neighbours(self, known: CommittedDecision, seqs: list[int]) -> Iterator[CommittedDecision]:
        """Scan forward from `origin` and yield the requested decisions, until the next one is too far ahead."""
        reached = known.decision.seq
        with closing(self._sealed_records(known.partition, known.offset)) as records:
            numbered = enumerate(records, reached)
            for seq in seqs:
                if not 0 < seq - reached <= _NEAR:
                    return
                record = next((record for number, record in numbered if number == seq), None)
                committed = None if record is None else decision_of(self._facts.decisions_topic, record, self._decoder)
                if committed is None or committed.decision.seq != seq:
                    return
                yield committed
                reached = seq

    def newest_snapshot(self, partition: int, start: int = 0) -> FoundSnapshot | None:
        """Return the newest snapshot (index of unfinished calls) at or after offset `start`, or None."""
        topic = self._facts.decisions_topic
        with self._lock:
            until_s = time.monotonic() + _SNAPSHOT_S
            if topic not in self._readers:
                self._readers[topic] = CommittedReader(self._config, topic)
            history = KafkaHistory(
                partition, self._admin, self._config, lambda: time.monotonic() > until_s, readers=self._readers
            )
            bounds = Bounds(max(start, history.bounds(topic).earliest), history.stable_end(topic))
            try:
                return newest_snapshot(history, topic, self._decoder, bounds)
            except Stopped:
                return None

    def open_work(self, partition: int, start: int, tool_prefix: str) -> OpenWork | None:
        """Fetch the decisions that the newest snapshot lists. None means that the caller must scan from `start`."""
        topic = self._facts.decisions_topic
        found = self.newest_snapshot(partition, start)
        if found is None:
            return None
        with self._lock:
            first = self._first(topic, partition, start) if start and found.snapshot.entries else None
        first_seq = 0 if first is None else decision_of(topic, first, self._decoder).decision.seq
        work = listed_work(found, partial(self.decisions, partition), tool_prefix, first_seq)
        return work if work is not None and work.read_from > start else None

    def _bounds(self, partition: int) -> Bounds:
        return KafkaHistory(partition, self._admin, self._config).bounds(self._facts.decisions_topic)

    def _read_on(self, records: Iterator[CommittedRecord], seq: int) -> CommittedDecision | None:
        """Return the sealed decision with this `seq` among `records`, or None."""
        for record in only_sealed(records, self._decoder):
            try:
                reached = self._decoder.glance(record.value).seq
            except DecodeError:
                continue
            if reached == seq:
                return decision_of(self._facts.decisions_topic, record, self._decoder)
            if reached > seq:
                break
        return None

    def _sealed_records(self, partition: int, offset: int) -> Generator[CommittedRecord, None, None]:
        with closing(self._records(self._facts.decisions_topic, partition, offset)) as records:
            yield from only_sealed(records, self._decoder)

    def tool_call(self, partition: int, offset: int) -> ToolCall:
        """Return the ToolCall at this offset. Raises LogError if there is none, and ClusterError on timeout."""
        topic = self._facts.input_topics[INPUT_TOPICS.index("tool-calls")]
        with self._lock:
            record = self._tool_calls_ahead.pop((partition, offset), None)
            if record is None:
                record = self._fetch_tool_calls(topic, partition, offset)
        event = None
        if record is not None and record.offset == offset:
            event = self._tool_calls(record.key, record.value)
        if not isinstance(event, ToolCall):
            raise LogError(f"{topic}[{partition}]@{offset} does not exist any more, or is no ToolCall")
        return event

    def _fetch_tool_calls(self, topic: str, partition: int, offset: int) -> CommittedRecord | None:
        """Like `_read_first`, but cache the following records: after an outage, adjacent calls are undone together."""
        with closing(self._records(topic, partition, offset)) as records:
            first = next(records, None)
            if first is not None:
                for record in map(committed_record, self._readers[topic].take(_READ_AHEAD, 0)):
                    if len(record.value or b"") <= _AHEAD_BYTES:
                        self._tool_calls_ahead[partition, record.offset] = record
        return first

    def before(self, later: CommittedDecision, enough: Callable[[CommittedDecision], bool]) -> list[CommittedDecision]:
        """Return the same call's decisions before `later`, oldest first.

        Stops after the first one that satisfies `stop_at`. Raises ClusterError if the scan exceeds 5 s.
        """
        topic = self._facts.decisions_topic
        key = later.decision.call_id.encode()
        before: list[CommittedDecision] = []
        until_s = time.monotonic() + _SCAN_S
        with self._lock, closing(self._sealed_records(later.partition, self._opening(later))) as records:
            for record in records:
                if record.offset >= later.offset:
                    break
                if record.key == key:
                    earlier = decision_of(topic, record, self._decoder)
                    if earlier.decision.incarnation == later.decision.incarnation:
                        before.append(earlier)
                        if enough(earlier) or earlier.decision.call_seq + 1 >= later.decision.call_seq:
                            break
                elif time.monotonic() > until_s:
                    what = f"read {topic}[{later.partition}] from @{record.offset} on"
                    raise no_answer(what, "there are too many records")
        return before

    def near(self, later: CommittedDecision, back: int) -> list[CommittedDecision]:
        """Return the decisions with the same call id within about `distance` decisions before `later`.

        The result is limited to the newest NEARBY_MAX_BYTES.
        """
        topic = self._facts.decisions_topic
        key = later.decision.call_id.encode()
        with self._lock:
            earliest = self._bounds(later.partition).earliest
            start = max(earliest, later.offset - 2 * back)  # each decision may be followed by a marker
            with closing(self._sealed_records(later.partition, start)) as records:
                before = newest_of_key(takewhile(lambda record: record.offset < later.offset, records), key)
        return [decision_of(topic, record, self._decoder) for record in before]

    def last_before(self, partition: int, offset: int) -> list[CommittedRecord]:
        """Return the last few thousand decisions before `offset`, or an empty list on timeout."""
        until_s = time.monotonic() + _SCAN_S
        newest: deque[CommittedRecord] = deque()
        size = 0
        with self._lock:
            earliest = self._bounds(partition).earliest
            with closing(self._sealed_records(partition, max(earliest, offset - _LAST_OFFSETS))) as records:
                for record in takewhile(lambda record: record.offset < offset, records):
                    if time.monotonic() > until_s:
                        return []
                    newest.append(record)
                    size += len(record.value or b"")
                    while size > NEARBY_BYTES:
                        size -= len(newest.popleft().value or b"")
        return list(newest)

    def _opening(self, later: CommittedDecision) -> int:
        """Return an offset at or before the decision that opened the call, and after the previous ToolCall's."""
        incarnation = later.decision.incarnation
        assert incarnation is not None, "a call that was opened has one"
        low = self._bounds(later.partition).earliest
        high = later.offset
        step = _NEAR
        while low < high:
            # Most calls are recent, so step back exponentially first. After overshooting, `step` is 0: bisect.
            guess = max(low, high - step) if step else (low + high) // 2
            progress = self._first_progress(later.partition, guess, later.offset)
            if progress is None or progress.tool_calls > incarnation:
                high = guess
                step *= 4
            else:
                low = progress.offset + 1
                step = 0
        return low

    def _first_progress(self, partition: int, offset: int, end: int) -> _DecidedUpTo | None:
        """Return the processor's position in `tool-calls`, from the first decision in [offset, end) that shows it."""
        topic = self._facts.decisions_topic
        tool_calls = self._facts.input_topics[INPUT_TOPICS.index("tool-calls")]
        with closing(self._records(topic, partition, offset)) as records:
            for record in records:
                if record.offset >= end:
                    break
                decision = decision_of(topic, record, self._decoder).decision
                if decision.input.topic == tool_calls:
                    return _DecidedUpTo(record.offset, decision.input.offset + 1)
                if decision.checkpoint is not None:
                    (next_offset,) = (at.next_offset for at in decision.checkpoint.inputs if at.topic == tool_calls)
                    return _DecidedUpTo(record.offset, next_offset)
        return None

    def newest_checkpoint(self, partition: int) -> Checkpoint | None:
        """Return the partition's newest checkpoint, or None if it has no decisions."""
        topic = self._facts.decisions_topic
        with self._lock:
            bounds = self._bounds(partition)
            back = 2  # the last decision and the marker that commits it
            while True:
                start = max(bounds.earliest, bounds.high_watermark - back)
                with closing(self._records(topic, partition, start)) as records:
                    for record in records:
                        checkpoint = decision_of(topic, record, self._decoder).decision.checkpoint
                        if checkpoint is not None:
                            return checkpoint
                if start == bounds.earliest:
                    return None
                back *= 8

    def _first(self, topic: str, partition: int, offset: int) -> CommittedRecord | None:
        with closing(self._records(topic, partition, offset)) as records:
            return next(records, None)

    def _records(self, topic: str, partition: int, offset: int) -> Generator[CommittedRecord, None, None]:
        """Yield the committed records from `offset` to the end. Raises ClusterError if none arrives for 10 s."""
        reader = self._readers.get(topic)
        if reader is None:
            reader = self._readers[topic] = CommittedReader(self._config, topic)
        reader.begin({partition: offset})
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        try:
            while time.monotonic() < deadline:
                for message in reader.take(1, _POLL_S):
                    yield committed_record(message)
                    deadline = time.monotonic() + ANSWER_TIMEOUT_S
                if reader.ends:
                    return
        finally:
            reader.consumer.unassign()
        raise no_answer(f"read {topic}[{partition}]@{offset}", "no record arrived")


def _around(places: list[_SeqAtOffset], seq: int, low: int, high: int) -> tuple[_SeqAtOffset, _SeqAtOffset | None]:
    """Return the nearest anchors at or before `seq` and after it. The first defaults to the start of the log."""
    at = bisect_right(places, seq, key=attrgetter("seq"))
    before = _SeqAtOffset(0, min(low - 1, 0))
    if at and low <= places[at - 1].offset < high:
        before = places[at - 1]
    # Check the offset too, since an anchor from a void decision may be out of order.
    is_after = at < len(places) and before.offset < places[at].offset < high
    return before, places[at] if is_after else None


def _remember(places: list[_SeqAtOffset], place: _SeqAtOffset) -> None:
    if len(places) >= _PLACES:
        del places[::2]
    insort(places, place)


def _guess(seq: int, before: _SeqAtOffset, after: _SeqAtOffset | None, low: int, high: int, *, halve: bool) -> int:
    """Estimate the offset of `seq`, clamped to [low, high)."""
    if halve:
        return (low + high - 1) // 2
    if after is None:
        guess = before.offset + (seq - before.seq)
    else:
        guess = before.offset + (seq - before.seq) * (after.offset - before.offset) // (after.seq - before.seq)
    return min(max(guess, low), high - 1)
