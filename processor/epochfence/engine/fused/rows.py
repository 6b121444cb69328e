"""Validate an encoded call record from the `epoch-table` topic without decoding it.

Startup loads millions of closed calls and keeps them as bytes. It only needs each call's closing time, and assurance
that the bytes will decode later. Field order must match call_record.avsc. The helpers raise `UnusualError` when a row
needs a full decode.
"""

from typing import Final

from mypy_extensions import i64

from epochfence.engine.fused.reading import Reader, UnusualError, begins_with
from epochfence.protocol.vocabulary import CommittedBy, Kind, Orphans, Outcome, Policy, Status
from epochfence.wire.codec import FRAME_BYTES, frame

_FRAME: Final = frame("call_record")
_KINDS: Final = len(Kind)
_STATUSES: Final = len(Status)
_COMMITTERS: Final = len(CommittedBy)
_OUTCOMES: Final = len(Outcome)
_POLICIES: Final = len(Policy)
_ORPHAN_ACTIONS: Final = len(Orphans)
_ESCALATED: Final = list(Status).index(Status.ESCALATED)
_REPORT: Final = list(Orphans).index(Orphans.REPORT)
_INT_LIMIT: Final = 1 << 31


def closing_time_ms(reader: Reader, key: bytes, value: bytes) -> int | None:
    """Return `closed_at_ms` if the row is a valid, closed call for `key` with no unwanted effect outstanding.

    None is inconclusive: the caller must decode the row.
    """
    if not begins_with(value, _FRAME):
        return None
    try:
        reader.begin(value, FRAME_BYTES)
        reader.skip_equal(key)
        _skip_state(reader)
        _skip_call_and_orphans(reader)
        _skip_counters(reader)
        if not reader.is_present():
            return None
        closed_at_ms = reader.number()
        reader.end()
    except (UnusualError, IndexError, UnicodeDecodeError):
        return None
    return closed_at_ms


def _skip_state(reader: Reader) -> None:
    """Skip the fields `incarnation` to `call_digest`."""
    _skip_optional_long(reader)
    for _ in range(5):  # seq, call_seq, opened_at_ms, live_epoch, live_since_ms
        reader.number()
    reader.index(_KINDS)
    if reader.index(_STATUSES) == _ESCALATED:
        raise UnusualError
    _skip_optional_long(reader)  # committed_epoch
    if reader.is_present():
        reader.index(_COMMITTERS)
    if reader.is_present():
        reader.index(_OUTCOMES)
    _skip_optional_long(reader)  # commit_seq
    _skip_optional_bytes(reader)  # content_digest
    _skip_optional_bytes(reader)  # call_digest


def _skip_call_and_orphans(reader: Reader) -> None:
    """Skip the fields `tool` to `remembered_orphans`."""
    reader.skip_text()
    has_arguments = _skip_optional_bytes(reader)
    reader.skip_text()  # idempotency_key
    reader.index(_POLICIES)
    reports_orphans = reader.index(_ORPHAN_ACTIONS) == _REPORT
    reader.number()  # timeout_ms
    reader.number()  # max_epochs
    reader.skip_text()  # runner
    reader.boolean()  # suspected
    _skip_optional_bytes(reader)  # evidence
    is_unsettled = reader.boolean()
    has_orphan_epoch = _skip_optional_long(reader)
    has_orphans = _skip_remembered_orphans(reader)
    # An orphan (a late effect) may still exist: its undo is pending, it was only reported, or it cannot be undone
    # because the arguments were dropped.
    if is_unsettled or (reports_orphans and (has_orphan_epoch or (has_orphans and not has_arguments))):
        raise UnusualError


def _skip_remembered_orphans(reader: Reader) -> bool:
    """Skip the array and return whether it has items. Only a single Avro block is supported."""
    count = reader.number()
    if count == 0:
        return False
    for _ in range(count):
        reader.skip_bytes()
        reader.index(_OUTCOMES)
    if count < 0 or reader.number() != 0:
        raise UnusualError
    return True


def _skip_counters(reader: Reader) -> None:
    """Skip the fields `key_number` to `compensations_sent`."""
    _check_int(reader.number())
    _skip_optional_long(reader)  # key_first_epoch
    _skip_optional_bytes(reader)  # first_ok_execution
    _skip_optional_long(reader)  # settled_epoch
    _check_int(reader.number())
    _check_int(reader.number())


def _check_int(number: i64) -> None:
    if not 0 <= number < _INT_LIMIT:
        raise UnusualError


def _skip_optional_long(reader: Reader) -> bool:
    is_present = reader.is_present()
    if is_present:
        reader.number()
    return is_present


def _skip_optional_bytes(reader: Reader) -> bool:
    is_present = reader.is_present()
    if is_present:
        reader.skip_bytes()
    return is_present
