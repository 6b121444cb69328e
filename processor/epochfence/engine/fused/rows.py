"""Validate an encoded call record from the `epoch-table` topic without decoding it.

Startup loads millions of closed calls and keeps them as bytes. It only needs each call's closing time, and assurance
that the bytes will decode later. Field order must match call_record.avsc. The helpers raise `NeedsSlowPathError` when a
row needs a full decode.
"""

from typing import Final

from mypy_extensions import i64

from epochfence.engine.fused.reading import AvroReader, NeedsSlowPathError, starts_with
from epochfence.protocol.vocabulary import CommittedBy, Kind, Orphans, Outcome, Policy, Status
from epochfence.wire.codec import FRAME_BYTES, get_frame

_FRAME: Final = get_frame("call_record")
_KIND_COUNT: Final = len(Kind)
_STATUS_COUNT: Final = len(Status)
_COMMITTED_BY_COUNT: Final = len(CommittedBy)
_OUTCOME_COUNT: Final = len(Outcome)
_POLICY_COUNT: Final = len(Policy)
_ORPHAN_ACTION_COUNT: Final = len(Orphans)
_ESCALATED_INDEX: Final = list(Status).index(Status.ESCALATED)
_REPORT_INDEX: Final = list(Orphans).index(Orphans.REPORT)
_INT_LIMIT: Final = 1 << 31


def peek_closed_at_ms(reader: AvroReader, key: bytes, value: bytes) -> int | None:
    """Return `closed_at_ms` if the row is a valid, closed call for `key` with no unwanted effect outstanding.

    None is inconclusive: the caller must decode the row.
    """
    if not starts_with(value, _FRAME):
        return None
    try:
        reader.reset(value, FRAME_BYTES)
        reader.expect_bytes(key)
        _skip_state(reader)
        _skip_call_and_orphans(reader)
        _skip_counters(reader)
        if not reader.read_presence():  # no closed_at_ms
            return None
        closed_at_ms = reader.read_long()
        reader.expect_end()
    except (NeedsSlowPathError, IndexError, UnicodeDecodeError):
        return None
    return closed_at_ms


def peek_seq(reader: AvroReader, value: bytes) -> i64:
    """Return the `seq` of a row that `peek_closed_at_ms` has accepted."""
    reader.reset(value, FRAME_BYTES)
    reader.skip_bytes()  # call_id
    _skip_optional_long(reader)  # incarnation
    return reader.read_long()


def _skip_state(reader: AvroReader) -> None:
    _skip_optional_long(reader)  # incarnation
    for _ in range(5):  # seq, call_seq, opened_at_ms, live_epoch, live_since_ms
        reader.read_long()
    reader.read_index(_KIND_COUNT)
    if reader.read_index(_STATUS_COUNT) == _ESCALATED_INDEX:
        raise NeedsSlowPathError
    _skip_optional_long(reader)  # committed_epoch
    if reader.read_presence():
        reader.read_index(_COMMITTED_BY_COUNT)
    if reader.read_presence():
        reader.read_index(_OUTCOME_COUNT)
    _skip_optional_long(reader)  # commit_seq
    _skip_optional_bytes(reader)  # content_digest
    _skip_optional_bytes(reader)  # call_digest


def _skip_call_and_orphans(reader: AvroReader) -> None:
    reader.skip_string()  # tool
    has_arguments = _skip_optional_bytes(reader)
    reader.skip_string()  # idempotency_key
    reader.read_index(_POLICY_COUNT)
    reports_orphans = reader.read_index(_ORPHAN_ACTION_COUNT) == _REPORT_INDEX
    reader.read_long()  # timeout_ms
    reader.read_long()  # max_epochs
    reader.skip_string()  # runner
    reader.read_boolean()  # suspected
    _skip_optional_bytes(reader)  # evidence
    is_undo_pending = reader.read_boolean()  # unsettled
    has_orphan_epoch = _skip_optional_long(reader)
    has_orphans = _skip_remembered_orphans(reader)
    # An orphan (a late effect) may still exist in three cases.
    is_left_to_operator = reports_orphans and has_orphan_epoch
    is_undo_impossible = reports_orphans and has_orphans and not has_arguments
    if is_undo_pending or is_left_to_operator or is_undo_impossible:
        raise NeedsSlowPathError


def _skip_remembered_orphans(reader: AvroReader) -> bool:
    """Skip the array and return whether it has items. Only a single Avro block is supported."""
    count = reader.read_long()
    if count == 0:
        return False
    for _ in range(count):
        reader.skip_bytes()
        reader.read_index(_OUTCOME_COUNT)
    if count < 0 or reader.read_long() != 0:
        raise NeedsSlowPathError
    return True


def _skip_counters(reader: AvroReader) -> None:
    _check_int(reader.read_long())  # key_number
    _skip_optional_long(reader)  # key_first_epoch
    _skip_optional_bytes(reader)  # first_ok_execution
    _skip_optional_long(reader)  # settled_epoch
    _check_int(reader.read_long())  # calls_sent
    _check_int(reader.read_long())  # compensations_sent


def _check_int(number: i64) -> None:
    if not 0 <= number < _INT_LIMIT:
        raise NeedsSlowPathError


def _skip_optional_long(reader: AvroReader) -> bool:
    is_present = reader.read_presence()
    if is_present:
        reader.read_long()
    return is_present


def _skip_optional_bytes(reader: AvroReader) -> bool:
    is_present = reader.read_presence()
    if is_present:
        reader.skip_bytes()
    return is_present
