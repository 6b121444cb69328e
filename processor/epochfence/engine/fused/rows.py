"""Checks a row of `epoch-table` without making a record of it. The fields are in the order of call_record.avsc.

A start reads millions of rows of closed calls, and keeps each as its bytes. It needs only the time of closing, and
must know that the bytes will decode later.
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
    """The `closed_at_ms` of a row, if it is a valid record of the key, is closed, and has no effect that may stand.

    None says nothing about the row, so the caller must decode it.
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
    """Pass over the fields from `incarnation` to `call_digest`."""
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
    """Pass over the fields from `tool` to `remembered_orphans`."""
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
    if is_unsettled or (reports_orphans and (has_orphan_epoch or (has_orphans and not has_arguments))):
        raise UnusualError


def _skip_remembered_orphans(reader: Reader) -> bool:
    """Returns whether there are any. They must be in one block."""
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
    """Pass over the fields from `key_number` to `compensations_sent`."""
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
