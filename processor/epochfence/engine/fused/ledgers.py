"""The processor's fast path for requests to a ledger: a named append-only list that clients share through the log.

protocol/ledgers.py describes the requests and has the reference rules, whose result this must equal. Raising
`NeedsSlowPathError` falls back to those, which is done for every malformed request.

A request is stored in the schema of a tool call, and the ledger's state in a `CallRecord`. `decide` unpacks both,
applies the request, and packs the new state.
"""

from typing import Final

from librt.strings import BytesWriter
from mypy_extensions import i64, u8

from epochfence.engine.fused.digests import hash_ledger_entry
from epochfence.engine.fused.events import EventFields
from epochfence.engine.fused.reading import NeedsSlowPathError
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Input
from epochfence.protocol.ledgers import (
    APPEND,
    CLOSE,
    HEAD,
    MAX_KEEP_MS,
    LedgerVerdict,
    build_ledger_request,
    fold_ledger,
)
from epochfence.protocol.records import CallRecord, copy_record
from epochfence.protocol.vocabulary import RULES_VERSION

_APPEND: Final = APPEND.encode()
_HEAD: Final = HEAD.encode()
_CLOSE: Final = CLOSE.encode()
_ENCODED_VERDICTS: Final[dict[LedgerVerdict, bytes]] = {verdict: verdict.value.encode() for verdict in LedgerVerdict}
_MAX_COUNT_DIGITS: Final = 18


def _build_empty_ledger() -> CallRecord:
    """Build a template record by having the reference rules close a new ledger, then resetting it to open."""
    close_request = build_ledger_request("", "name", CLOSE, body=None, expect=None, keep_ms=0, source="", now_ms=0)
    record = fold_ledger(None, close_request, Input("", 0, 0, 0, ""), 0, Parameters(), RULES_VERSION).record
    assert record is not None
    record.settled_epoch = None  # not closed
    record.call_seq = 0  # no changes yet
    return record


_EMPTY_LEDGER: Final = _build_empty_ledger()


class _Ledger:
    def __init__(self) -> None:
        self.created_at_offset: int | None = None
        self.entry_count = 0
        self.is_closed = False
        self.newest_entry_seq: int | None = None
        self.newest_entry_digest: bytes | None = None


class LedgerRequestHandler:
    """Decides one request at a time, and leaves the result in its attributes to avoid allocation."""

    def __init__(self) -> None:
        self.record: CallRecord | None = None
        """The new record, or None if the request changes nothing."""
        self.response = b""
        """A status line, followed by the entry if one was appended."""
        self._ledger = _Ledger()
        self._limits_suffix = b""
        self._buffer = BytesWriter()

    def set_limits(self, parameters: Parameters) -> None:
        self._limits_suffix = f" {parameters.retention_ms} {parameters.max_body_bytes}\n".encode()

    def decide(
        self, table_key: str, before: CallRecord | None, event: EventFields, seq: int, offset: int, timestamp_ms: int
    ) -> None:
        """Set `record` and `response`. `before` is the stored state, or None if the ledger does not exist.

        `seq` numbers the response. `offset` and `timestamp_ms` are those of the request.
        """
        # Unpack the request and the state.
        operation = event.tool
        expected_count = event.idempotency_key
        extra_retention_ms = event.timeout_ms
        stored = _EMPTY_LEDGER if before is None else before
        ledger = self._ledger
        ledger.created_at_offset = offset if before is None else stored.incarnation
        ledger.entry_count = stored.live_epoch
        ledger.is_closed = stored.settled_epoch is not None
        ledger.newest_entry_seq = stored.commit_seq
        ledger.newest_entry_digest = stored.content_digest

        # Apply the request.
        if not 0 <= extra_retention_ms <= MAX_KEEP_MS:
            raise NeedsSlowPathError
        previous_entry_seq = ledger.newest_entry_seq or 0
        verdict = _apply(ledger, operation, expected_count, event, seq)
        # A read that extends the retention counts as a change, since the expiry is set when a record is stored.
        extends_retention = verdict is LedgerVerdict.READ and before is not None and extra_retention_ms > 0
        is_changed = verdict is LedgerVerdict.APPENDED or verdict is LedgerVerdict.CLOSED or extends_retention

        # Pack the new state.
        after = copy_record(stored)
        after.incarnation = ledger.created_at_offset
        after.live_epoch = ledger.entry_count
        if verdict is LedgerVerdict.CLOSED:
            after.settled_epoch = ledger.entry_count
        after.commit_seq = ledger.newest_entry_seq
        after.content_digest = ledger.newest_entry_digest
        after.seq = seq
        after.call_seq += 1  # the number of changes
        after.live_since_ms = timestamp_ms  # the time of the last change
        if before is None:
            after.call_id = table_key
            after.opened_at_ms = timestamp_ms
        self.record = after if is_changed else None

        exists = before is not None or is_changed
        self._write_status_line(verdict, ledger, exists, previous_entry_seq)
        if verdict is LedgerVerdict.APPENDED:
            self._buffer.write(event.body or b"")
        self.response = self._buffer.getvalue()

    def _write_status_line(
        self, verdict: LedgerVerdict, ledger: _Ledger, exists: bool, previous_entry_seq: int
    ) -> None:
        """Write a line such as `READ 17 3 open 40 86400000 262144`."""
        buffer = self._buffer
        buffer.truncate(0)
        buffer.write(_ENCODED_VERDICTS[verdict])
        if exists:
            _write_decimal(buffer, ledger.created_at_offset or 0)
        else:
            buffer.write(b" -1")
        _write_decimal(buffer, ledger.entry_count)
        buffer.write(b" closed" if ledger.is_closed else b" open")
        _write_decimal(buffer, previous_entry_seq)
        buffer.write(self._limits_suffix)


def _apply(ledger: _Ledger, operation: bytes, expected_count: bytes, event: EventFields, seq: int) -> LedgerVerdict:
    entry = event.body
    if entry is not None and operation == _APPEND:
        return _append(ledger, entry, expected_count, event.event_id, seq)
    if entry is not None or expected_count:
        raise NeedsSlowPathError  # only an append may have these
    if operation == _HEAD:
        return LedgerVerdict.READ
    if operation != _CLOSE:
        raise NeedsSlowPathError
    ledger.is_closed = True
    return LedgerVerdict.CLOSED


def _append(ledger: _Ledger, entry: bytes, expected_count: bytes, event_id: bytes, seq: int) -> LedgerVerdict:
    """Add an entry. Check for a retry first, or its sender could be told that a successful append has failed."""
    if expected_count and (len(expected_count) > _MAX_COUNT_DIGITS or not expected_count.isdigit()):
        raise NeedsSlowPathError
    digest = hash_ledger_entry(event_id, entry)
    if event_id and ledger.newest_entry_digest is not None and digest == ledger.newest_entry_digest:
        return LedgerVerdict.REPEATED
    if ledger.is_closed:
        return LedgerVerdict.ALREADY_CLOSED
    if expected_count and int(expected_count) != ledger.entry_count:
        return LedgerVerdict.COUNT_MISMATCH
    ledger.entry_count += 1
    ledger.newest_entry_seq = seq
    ledger.newest_entry_digest = digest
    return LedgerVerdict.APPENDED


def _write_decimal(buffer: BytesWriter, number: i64) -> None:
    """Append a space and a non-negative integer in ASCII."""
    buffer.append(32)  # ord(" ")
    _write_digits(buffer, number)


def _write_digits(buffer: BytesWriter, number: i64) -> None:
    if number >= 10:
        _write_digits(buffer, number // 10)
    buffer.append(u8(48 + number % 10))  # 48 is ord("0")
