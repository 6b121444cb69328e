"""`doctor` reads each call's latest state from the compacted topic `epoch-table`, and reports three problems:

- Outstanding effects: a call was aborted, but its side effect, such as a booking, may still exist ("may stand").
- Overdue undos: no compensator (the client that runs undos) has ended them in time (protocol/overdue.py).
- Lost rows. They can be rebuilt only while the log has their events (table_completeness.py).
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from typing import NamedTuple

from epochfence.audit.archive import LogSource
from epochfence.audit.escalated_calls import find_tools_without_undo, read_unfinished_calls
from epochfence.audit.live_sources import open_source_log
from epochfence.audit.render.messages import format_alert, format_non_final_undo_warning, format_outstanding_effects
from epochfence.audit.report import Report
from epochfence.audit.report_builder import make_report
from epochfence.audit.time_ranges import TimeRange
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.discovery import format_log_options
from epochfence.log.file.database import DamagedFileError
from epochfence.log.file.paths import is_file_address
from epochfence.log.kafka.reader import Stopped
from epochfence.log.table_checksum import RowCounter
from epochfence.log.topics import topic_name
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, Severity
from epochfence.operations.diagnostics.table_completeness import describe_lost_rows
from epochfence.protocol.overdue import pending_of_record
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.stories.dispatches import waits_for_compensator
from epochfence.text.formatting import printable
from epochfence.wire.codec import OutputDecoder

_SCAN_TIMEOUT_S = 10.0  # for each scan of the table or the decisions


class _EffectKind(Enum):
    """Why a call's effect may still exist."""

    NOT_UNDONE = auto()  # its undo has not succeeded yet
    LATE = auto()  # the tool responded after the outcome was final, and that was left to an operator
    LEGACY_LATE = auto()  # the same, but an old processor has dropped the arguments that an undo needs


class _ProblemCall(NamedTuple):
    partition: int
    call_id: str
    tool: str
    opened_at_ms: int
    due_at_ms: int
    is_being_undone: bool
    is_undo_overdue: bool
    effect: _EffectKind | None


def check_waiting_calls(
    settings: Settings, address: str, now_ms: int, *, whole_table: bool = False
) -> Iterator[Diagnosis]:
    """Report outstanding effects and overdue undos. Raises ClusterError or DamagedFileError."""
    topic = topic_name(settings.topic_prefix, "epoch-table")
    calls: list[_ProblemCall] = []
    try:
        log = open_source_log(settings, address) if whole_table else _open_with_timeout(settings, address)
        for partition in log.partitions:
            counter = RowCounter(OutputDecoder(log.lookup))
            calls += _read_problem_calls(log, partition, now_ms, counter)
            if not is_file_address(address) and (message := describe_lost_rows(log, partition, counter)):
                yield Diagnosis(Severity.CRITICAL, DiagnosisKind.TOPIC, f"{topic}[{partition}]", message)
    except Stopped:
        message = (
            f"reading it took longer than {_SCAN_TIMEOUT_S:.0f} s, so neither all calls nor its completeness were "
            "checked: run `epochfence doctor --whole-table`"
        )
        yield Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, topic, message)
    except DamagedFileError:
        raise  # a critical finding, unlike a single record that cannot be decoded
    except LogError as error:
        message = f"a record in it cannot be read ({error.__cause__ or error}), so not all calls were checked"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, topic, message)
    yield from _diagnose_outstanding_effects(settings, address, [call for call in calls if call.effect], topic)
    if overdue := [call for call in calls if call.is_undo_overdue]:
        yield _diagnose_overdue_undos(overdue, topic, now_ms)


def _open_with_timeout(settings: Settings, address: str) -> LogSource:
    """Return a log reader that raises Stopped once the scan timeout has passed."""
    deadline = time.monotonic() + _SCAN_TIMEOUT_S
    return open_source_log(settings, address, lambda: time.monotonic() > deadline)


def _read_problem_calls(log: LogSource, partition: int, now_ms: int, counter: RowCounter) -> Iterable[_ProblemCall]:
    calls_by_key: dict[bytes | None, _ProblemCall] = {}
    for log_record, record in read_unfinished_calls(log, partition, counter):
        calls_by_key.pop(log_record.key, None)  # a later record supersedes an earlier one
        call = None if record is None else _summarize_call(partition, record, now_ms)
        if call is not None and (call.is_undo_overdue or call.effect):
            calls_by_key[log_record.key] = call
    return calls_by_key.values()


def _summarize_call(partition: int, record: CallRecord, now_ms: int) -> _ProblemCall:
    awaits_undo = waits_for_compensator(record)
    pending = pending_of_record(record)
    is_old = pending.is_overdue(now_ms)
    return _ProblemCall(
        partition,
        record.call_id,
        record.tool,
        record.opened_at_ms,
        pending.due_at_ms,
        is_undo_overdue=awaits_undo and is_old,  # an escalated call waits for an operator instead
        effect=_classify_effect(record),
        is_being_undone=awaits_undo and not is_old,
    )


def _classify_effect(record: CallRecord) -> _EffectKind | None:
    if record.has_flagged_effect:
        return _EffectKind.LEGACY_LATE
    if record.has_reported_effect:
        return _EffectKind.LATE
    return _EffectKind.NOT_UNDONE if record.may_stand else None


def _diagnose_outstanding_effects(
    settings: Settings, address: str, calls: list[_ProblemCall], topic: str
) -> Iterator[Diagnosis]:
    """Report effects that may still exist. This is critical unless all of them are being undone."""
    late_calls = [call for call in calls if call.effect in (_EffectKind.LATE, _EffectKind.LEGACY_LATE)]
    report = _build_audit_report(settings, address, late_calls) if late_calls else None
    if report is not None:
        calls = _legacy_drop_undone(calls, report)
    if not calls:
        return
    count_by_tool = Counter[str | None](call.tool for call in calls)
    if all(call.is_being_undone for call in calls):
        message = f"{format_outstanding_effects(count_by_tool)}; all are being compensated now"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.MAY_STAND, topic, message)
        return
    legacy_by_tool = Counter[str | None](call.tool for call in calls if call.effect is _EffectKind.LEGACY_LATE)
    tools_without_undo = _read_tools_without_undo(settings, address, calls)
    message = format_alert(count_by_tool, legacy_by_tool, tools_without_undo, format_log_options(settings, address))
    yield Diagnosis(Severity.CRITICAL, DiagnosisKind.MAY_STAND, topic, message)
    if report is not None:
        # These tools succeeded after their undo, although their settings promise that this cannot happen.
        for tool, call_count, sources in report.not_final:
            message = format_non_final_undo_warning(tool, call_count, sources)
            yield Diagnosis(Severity.WARNING, DiagnosisKind.NOT_FINAL, f"tool {tool}", message)


def _read_tools_without_undo(settings: Settings, address: str, calls: Iterable[_ProblemCall]) -> set[str]:
    try:
        log = _open_with_timeout(settings, address)
        return find_tools_without_undo(log, ((call.tool, call.call_id, call.opened_at_ms) for call in calls))
    except (EpochfenceError, Stopped):
        return set()


def _build_audit_report(settings: Settings, address: str, calls: Iterable[_ProblemCall]) -> Report | None:
    """Audit the log from when the oldest of these calls opened. Return None on a timeout or error."""
    since_ms = min(call.opened_at_ms for call in calls)
    try:
        log = _open_with_timeout(settings, address)
        return make_report(log, sorted({call.partition for call in calls}), TimeRange(since_ms))
    except (EpochfenceError, Stopped):
        return None


def _diagnose_overdue_undos(overdue: list[_ProblemCall], topic: str, now_ms: int) -> Diagnosis:
    oldest = min(overdue, key=lambda call: call.due_at_ms)
    subject = f"{len(overdue)} calls have" if len(overdue) > 1 else "a call has"
    message = (
        f"{subject} been waiting for an undo for too long. The oldest is "
        f"{printable(oldest.call_id)} of the tool {printable(oldest.tool)}, overdue for "
        f"{(now_ms - oldest.due_at_ms) / 1000:.0f} s: check that its agent or compensator is running"
    )
    return Diagnosis(Severity.WARNING, DiagnosisKind.WAITING_CALLS, topic, message)


def _legacy_drop_undone(calls: list[_ProblemCall], report: Report) -> list[_ProblemCall]:
    """Drop the LEGACY_LATE calls whose undo came after the effect. Their records lack that order; the audit has it."""
    outstanding = {(entry.call.partition, entry.call.call_id) for entry in report.may_stand}
    return [
        call
        for call in calls
        if call.effect is not _EffectKind.LEGACY_LATE or (call.partition, call.call_id) in outstanding
    ]
