"""The processor's fast path for requests to a ledger: a named append-only list that clients share through the log.

A client can append an entry, read the ledger's state (`head`), or close it against further appends. An append may be
conditional: if two clients both send "append if there are 3 entries", only the first succeeds. The state holds no
entries. Each entry is stored in the processor's response, together with the sequence number (`seq`) of the response
that holds the previous one, so a reader can walk the list backwards.

`path.py` calls `LedgerRequestHandler.decide` per request. The result must equal that of the slower reference rules in
protocol/ledgers.py. Requests and state borrow the schemas of tool calls, so that older programs can still read every
topic. The field names therefore do not fit, and each function binds the fields that it reads to names that do.
"""

from typing import Final

from librt.strings import BytesWriter
from mypy_extensions import i64, u8

from epochfence.engine.fused.digests import hash_ledger_entry
from epochfence.engine.fused.events import EventFields
from epochfence.engine.fused.reading import UnusualError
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


class LedgerRequestHandler:
    """Decides one request at a time, and leaves the result in its attributes to avoid allocation."""

    def __init__(self) -> None:
        self.record: CallRecord | None = None
        """The new record, or None if the request changes nothing."""
        self.response = b""
        """The payload of the decision."""
        self._limits_suffix = b""
        self._buffer = BytesWriter()

    def set_limits(self, parameters: Parameters) -> None:
        self._limits_suffix = f" {parameters.retention_ms} {parameters.max_body_bytes}\n".encode()

    def decide(
        self, table_key: str, before: CallRecord | None, event: EventFields, seq: int, offset: int, timestamp_ms: int
    ) -> None:
        """Set `record` and `response`. Raises UnusualError to leave a malformed request to the reference rules.

        `before` is the ledger's state, or None if it does not exist. The caller applies extra retention only if
        `record` is set, so even a read may have to set it.
        """
        extra_retention_ms = event.timeout_ms
        if not 0 <= extra_retention_ms <= MAX_KEEP_MS:
            raise UnusualError
        after = copy_record(_EMPTY_LEDGER if before is None else before)
        previous_entry_seq = after.commit_seq or 0
        if before is None:
            after.call_id = table_key
            after.incarnation = offset
            after.opened_at_ms = timestamp_ms
        after.seq = seq
        after.call_seq += 1
        after.live_since_ms = timestamp_ms
        verdict = _apply(after, event)
        extends_retention = verdict is LedgerVerdict.READ and before is not None and extra_retention_ms > 0
        is_appended = verdict is LedgerVerdict.ENTERED
        is_changed = is_appended or verdict is LedgerVerdict.CLOSED or extends_retention
        self.record = after if is_changed else None
        exists = before is not None or is_changed
        self._write_status_line(verdict, after, exists, previous_entry_seq)
        if is_appended:
            self._buffer.write(event.body or b"")
        self.response = self._buffer.getvalue()

    def _write_status_line(
        self, verdict: LedgerVerdict, after: CallRecord, exists: bool, previous_entry_seq: int
    ) -> None:
        """Write a line such as `ENTERED 17 3 open 40 86400000 262144`.

        Its fields are the verdict, the offset at which the ledger was created (or -1), the entry count, open or closed,
        the seq of the newest entry before this request, `retention_ms` and `max_body_bytes`.
        """
        created_offset = after.incarnation
        entry_count = after.live_epoch
        is_open = after.settled_epoch is None
        buffer = self._buffer
        buffer.truncate(0)
        buffer.write(_ENCODED_VERDICTS[verdict])
        if exists:
            _write_decimal(buffer, created_offset or 0)
        else:
            buffer.write(b" -1")
        _write_decimal(buffer, entry_count)
        buffer.write(b" open" if is_open else b" closed")
        _write_decimal(buffer, previous_entry_seq)
        buffer.write(self._limits_suffix)


def _apply(after: CallRecord, event: EventFields) -> LedgerVerdict:
    operation = event.tool
    expected_count = event.idempotency_key
    body = event.body
    if body is not None and operation == _APPEND:
        return _append(after, event, body)
    if body is not None or expected_count:
        raise UnusualError  # only an append may have a body or an expected count
    if operation == _HEAD:
        return LedgerVerdict.READ
    if operation != _CLOSE:
        raise UnusualError
    after.settled_epoch = after.live_epoch  # any value but None means closed
    return LedgerVerdict.CLOSED


def _append(after: CallRecord, event: EventFields, body: bytes) -> LedgerVerdict:
    """Add an entry. Check for a retry first, or its sender could be told that a successful append has failed."""
    expected_count = event.idempotency_key
    if expected_count and (len(expected_count) > _MAX_COUNT_DIGITS or not expected_count.isdigit()):
        raise UnusualError
    entry_digest = hash_ledger_entry(event.event_id, body)
    latest_digest = after.content_digest
    if event.event_id and latest_digest is not None and entry_digest == latest_digest:
        return LedgerVerdict.REPEATED
    is_closed = after.settled_epoch is not None
    if is_closed:
        return LedgerVerdict.TOO_LATE
    entry_count = after.live_epoch
    if expected_count and int(expected_count) != entry_count:
        return LedgerVerdict.OTHER_COUNT
    after.live_epoch += 1
    # The next entry will point back to this one.
    after.commit_seq = after.seq
    after.content_digest = entry_digest
    return LedgerVerdict.ENTERED


def _write_decimal(buffer: BytesWriter, number: i64) -> None:
    """Append a space and a non-negative integer in ASCII."""
    buffer.append(32)  # ord(" ")
    _write_digits(buffer, number)


def _write_digits(buffer: BytesWriter, number: i64) -> None:
    if number >= 10:
        _write_digits(buffer, number // 10)
    buffer.append(u8(48 + number % 10))  # 48 is ord("0")
