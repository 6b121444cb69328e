"""A compact in-memory store for a partition's closed (finished) calls.

A processor retains millions of closed calls and reads few of them again, so they stay Avro-encoded until an event needs
them. A decoded CallRecord takes four times the memory, and a dict keyed by call_id would add half the encoded size.
Instead, each record has a numbered slot, and integer arrays index the slots by call_id and by closing time.

Ledgers (named lists that clients keep in the log) are stored like closed calls, but are not counted.
"""

import heapq
from array import array
from collections.abc import Iterator
from typing import Final

from librt.vecs import append, vec
from mypy_extensions import i32, i64

from epochfence.engine.closed_calls_on_disk import has_lingering_effect
from epochfence.engine.table_writing import ChangedCall, KeyValueRow, to_changed_calls
from epochfence.protocol.ledgers import is_ledger_key
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.wire.bundled_codecs import get_decoder
from epochfence.wire.codec import FRAME_BYTES, get_frame, read_record_seq
from epochfence.wire.varint import read_long

_NO_SLOT: Final = 0
_HASH_MASK: Final = 0x7FFF_FFFF
_INITIAL_BUCKETS: Final = 8
_PERIOD_MS: Final = 2_000


class _SlotIndex:
    """A hash table from call_id to slot, with separate chaining. Slot 0 means "none"."""

    def __init__(self) -> None:
        self.bodies = [b""]
        """Each slot's Avro record without the frame header, or b"" if unused. The first field is the call_id."""
        self.closed_at_ms = vec[i64]([0])
        self._hashes = vec[i32]([0])
        self._next_in_bucket = vec[i32]([_NO_SLOT])
        self._bucket_heads = vec[i32]([_NO_SLOT] * _INITIAL_BUCKETS)
        """The first slot of each bucket. The length is a power of two."""
        self._free_slots = array("I")

    def read_call_id(self, slot: int) -> str:
        body = self.bodies[slot]
        length, start = read_long(body, 0)
        return body[start : start + length].decode()

    def find(self, call_id: str) -> int:
        key_hash = hash(call_id) & _HASH_MASK
        slot = int(self._bucket_heads[self._get_bucket(key_hash)])
        while slot != _NO_SLOT and (self._hashes[slot] != key_hash or self.read_call_id(slot) != call_id):
            slot = int(self._next_in_bucket[slot])
        return slot

    def _get_bucket(self, key_hash: int) -> i64:
        return key_hash & (len(self._bucket_heads) - 1)

    def add(self, call_id: str, body: bytes, closed_at_ms: int) -> int:
        """Allocate a slot for a call that is not in the index."""
        key_hash = hash(call_id) & _HASH_MASK
        if len(self._free_slots):
            slot = self._free_slots.pop()
            self.bodies[slot], self.closed_at_ms[slot], self._hashes[slot] = body, closed_at_ms, key_hash
        else:
            slot = len(self.bodies)
            self.bodies.append(body)
            self.closed_at_ms = append(self.closed_at_ms, closed_at_ms)
            self._hashes = append(self._hashes, key_hash)
            self._next_in_bucket = append(self._next_in_bucket, _NO_SLOT)
        self._link(slot)
        if slot > len(self._bucket_heads):
            self._grow()
        return slot

    def _link(self, slot: int) -> None:
        bucket = self._get_bucket(self._hashes[slot])
        self._next_in_bucket[slot] = self._bucket_heads[bucket]
        self._bucket_heads[bucket] = slot

    def _grow(self) -> None:
        self._bucket_heads = vec[i32]([_NO_SLOT] * (2 * len(self._bucket_heads)))
        for slot, body in enumerate(self.bodies):
            if body:
                self._link(slot)

    def clear_slot(self, slot: int) -> None:
        """Remove the slot's record. The slot is not reused until `release`, as an expiry queue still refers to it."""
        self.bodies[slot] = b""
        bucket = self._get_bucket(self._hashes[slot])
        previous = int(self._bucket_heads[bucket])
        if previous == slot:
            self._bucket_heads[bucket] = self._next_in_bucket[slot]
            return
        while self._next_in_bucket[previous] != slot:
            previous = int(self._next_in_bucket[previous])
        self._next_in_bucket[previous] = self._next_in_bucket[slot]

    def release(self, slot: int) -> None:
        self._free_slots.append(slot)


class MemoryCallStore:
    """An in-memory TransactionalCallStore (closed_calls_on_disk.py documents the methods).

    Every allocated slot is in exactly one expiry queue: `_slots_by_period`, `_expiring_soon` or `_expiring_now`. A slot
    is not moved when its call closes again or its ledger is extended, so it may come up early and be rescheduled.
    """

    def __init__(self) -> None:
        self.closed_count = 0
        self._slots = _SlotIndex()
        self._lingering_ids: set[str] = set()
        self._slots_by_period: dict[int, array[int]] = {}
        """Slots by `closed_at_ms // _PERIOD_MS`, unordered within a period."""
        self._period_heap: list[int] = []
        self._expiring_soon: list[tuple[int, int]] = []
        """A heap of (time, slot) for the periods that the expiry cutoff has reached."""
        self._expiring_now: list[int] = []
        """The slots that `list_closed_before` returned in this transaction."""
        self._staged: list[ChangedCall] = []
        self._frame = get_frame("call_record")
        self._decode = get_decoder("call_record")

    def iter_records(self) -> Iterator[CallRecord]:
        return (self._decode_slot(slot) for slot, body in enumerate(self._slots.bodies) if body)

    def iter_lingering_calls(self) -> Iterator[CallRecord]:
        return (self._decode_slot(self._slots.find(call_id)) for call_id in sorted(self._lingering_ids))

    def get_record(self, call_id: str) -> CallRecord | None:
        slot = self._slots.find(call_id)
        return None if slot == _NO_SLOT else self._decode_slot(slot)

    def get_seq(self, call_id: str) -> int | None:
        slot = self._slots.find(call_id)
        return None if slot == _NO_SLOT else read_record_seq(self._slots.bodies[slot], 0)

    def _decode_slot(self, slot: int) -> CallRecord:
        record: CallRecord = self._decode(self._slots.bodies[slot], 0)[0]
        return record

    def put(self, record: CallRecord, value: bytes = b"") -> None:
        """Store a closed call, or remove an open one. Pass its `epoch-table` row as `value` to avoid re-encoding."""
        if record.closed_at_ms is not None and value.startswith(self._frame):
            self._put_closed(record.call_id, value[FRAME_BYTES:], record.closed_at_ms, has_lingering_effect(record))
        else:
            self._apply(ChangedCall(record.call_id, record))

    def _apply(self, change: ChangedCall) -> None:
        record = change.record
        if record is None or record.closed_at_ms is None:
            self.remove(change.call_id)
        else:
            self._put_closed(change.call_id, change.encode_body(), record.closed_at_ms, has_lingering_effect(record))

    def _put_closed(self, call_id: str, body: bytes, closed_at_ms: int, is_lingering: bool) -> None:
        """`body` is the call's Avro record without the frame header."""
        slots = self._slots
        slot = slots.find(call_id)
        if slot != _NO_SLOT and slots.closed_at_ms[slot] <= closed_at_ms:
            slots.bodies[slot] = body
            slots.closed_at_ms[slot] = closed_at_ms
        else:
            if slot != _NO_SLOT:  # only a repair gives a call an earlier time
                self.remove(call_id)
            self._schedule_or_release(slots.add(call_id, body, closed_at_ms))
            self.closed_count += not is_ledger_key(call_id)
        if is_lingering:
            self._lingering_ids.add(call_id)
        elif self._lingering_ids:
            self._lingering_ids.discard(call_id)

    def remove(self, call_id: str) -> None:
        slot = self._slots.find(call_id)
        if slot != _NO_SLOT:
            self._slots.clear_slot(slot)
            self._lingering_ids.discard(call_id)
            self.closed_count -= not is_ledger_key(call_id)

    def list_closed_before(self, before_ms: int) -> list[tuple[int, str]]:
        slots, expired = self._slots, []
        while self._period_heap and self._period_heap[0] * _PERIOD_MS < before_ms:
            for slot in self._slots_by_period.pop(heapq.heappop(self._period_heap)):
                # Cap the time, so that a ledger extended by years soon returns to the more compact period arrays.
                heapq.heappush(self._expiring_soon, (min(int(slots.closed_at_ms[slot]), before_ms + _PERIOD_MS), slot))
        while self._expiring_soon and self._expiring_soon[0][0] < before_ms:
            slot = heapq.heappop(self._expiring_soon)[1]
            if slots.bodies[slot] and slots.closed_at_ms[slot] < before_ms:
                expired.append((int(slots.closed_at_ms[slot]), slots.read_call_id(slot)))
                self._expiring_now.append(slot)
            else:
                self._schedule_or_release(slot)
        return sorted(expired)

    def _schedule_or_release(self, slot: int) -> None:
        if len(self._slots.bodies[slot]) == 0:
            self._slots.release(slot)
            return
        period = int(self._slots.closed_at_ms[slot]) // _PERIOD_MS
        period_slots = self._slots_by_period.get(period)
        if period_slots is None:
            period_slots = self._slots_by_period[period] = array("I")
            heapq.heappush(self._period_heap, period)
        period_slots.append(slot)

    def stage(self, table_changes: TableChanges, rows: list[KeyValueRow]) -> None:
        """Stage a transaction's changes. `rows` is ignored, as most transactions do not write `epoch-table`."""
        self.stage_changes(to_changed_calls(table_changes))

    def stage_changes(self, changes: list[ChangedCall]) -> None:
        """Like `stage`, but share the encoded records with the caller."""
        self._staged = changes

    def commit(self) -> None:
        for change in self._staged:
            self._apply(change)
        self.abort()  # only resets the per-transaction state

    def abort(self) -> None:
        """Drop the staged changes. Reschedule the expiring slots, or release them if their calls were removed."""
        for slot in self._expiring_now:
            self._schedule_or_release(slot)
        self._staged = []
        self._expiring_now = []
