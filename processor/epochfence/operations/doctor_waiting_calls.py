"""`doctor` checks on the calls in the epoch table. They report two problems:

- Outstanding effects: a call was aborted, but its side effect, such as a booking, may still exist ("may stand").
- Overdue undos: no compensator (the client that runs undos) has responded, so probably none is running.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from epochfence.audit.archive import open_source_log
from epochfence.audit.escalated_calls import find_tools_without_undo, read_unfinished_calls
from epochfence.audit.render.decision_sentences import (
    format_alert,
    format_non_final_undo_warning,
    format_outstanding_effects,
)
from epochfence.audit.report import Report, make_report
from epochfence.audit.time_ranges import TimeRange
from epochfence.call_view.dispatches import waits_for_compensator
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.choice import format_log_options
from epochfence.log.kafka.reader import Stopped
from epochfence.log.topics import topic_name
from epochfence.operations.doctor_findings import Diagnosis, DiagnosisKind, Severity
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.text.printable import printable

WAITING_S = 60.0
"""A running compensator responds well within this time."""
_LOOK_S = 10.0
"""Applies separately to each scan of the table or the decisions."""


class _CallSummary(NamedTuple):
    """The parts of a CallRecord that these checks keep in memory."""

    partition: int
    call_id: str
    tool: str
    opened_at_ms: int
    live_since_ms: int
    waits: bool
    may_stand: bool
    is_late: bool
    """Whether the call is flagged, or a success arrived after it committed under `orphans = REPORT`."""
    is_flagged: bool
    """Whether a late effect may remain that cannot be undone, because rules version 1 dropped the arguments."""
    is_seen_to: bool


def examine_waiting_calls(settings: Settings, address: str, now_ms: int) -> Iterator[Diagnosis]:
    """Report outstanding effects and overdue undos. Raises ClusterError."""
    topic = topic_name(settings.topic_prefix, "epoch-table")
    deadline_s = time.monotonic() + _LOOK_S
    calls: list[_CallSummary] = []
    try:
        archive = open_source_log(settings, address, lambda: time.monotonic() > deadline_s)
        for number in archive.partitions:
            newest: dict[bytes | None, _CallSummary] = {}
            for found, record in read_unfinished_calls(archive, number):
                newest.pop(found.key, None)
                call = None
                if record is not None:
                    call = _call(number, record, now_ms)
                if call is not None and (call.waits or call.may_stand):
                    newest[found.key] = call
            # Only use fully read partitions, because a later record may supersede an earlier one.
            calls += newest.values()
    except Stopped:
        sentence = f"reading it took longer than {_LOOK_S:.0f} s, so not all calls were checked"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, topic, sentence)
    except LogError as error:
        sentence = f"a record in it cannot be read ({error.__cause__ or error}), so not all calls were checked"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, topic, sentence)
    yield from _standing(settings, address, [call for call in calls if call.may_stand], topic)
    waiting = [call for call in calls if call.waits]
    if waiting:
        yield _waiting(waiting, topic, now_ms)


def _call(partition: int, record: CallRecord, now_ms: int) -> _CallSummary:
    is_open = waits_for_compensator(record)
    is_old = now_ms - record.live_since_ms > WAITING_S * 1000
    is_flagged = record.has_flagged_effect
    return _CallSummary(
        partition,
        record.call_id,
        record.tool,
        record.opened_at_ms,
        record.live_since_ms,
        waits=is_open and is_old,  # an escalated call waits for an operator instead
        may_stand=record.may_stand or is_flagged,
        is_late=record.has_reported_effect or is_flagged,
        is_flagged=is_flagged,
        is_seen_to=is_open and not is_old,
    )


def _standing(settings: Settings, bootstrap: str, calls: list[_CallSummary], topic: str) -> Iterator[Diagnosis]:
    """Report effects that may still exist. This is critical unless all of them are being undone."""
    late = [call for call in calls if call.is_late]
    report = None
    if late:
        report = _report(settings, bootstrap, late)
    if report is not None:
        # Only the decisions show whether a flagged effect landed before or after its undo succeeded.
        stands = {(waiting.call.partition, waiting.call.call_id) for waiting in report.may_stand}
        calls = [call for call in calls if not call.is_flagged or (call.partition, call.call_id) in stands]
    if not calls:
        return
    tools = Counter[str | None](call.tool for call in calls)
    if all(call.is_seen_to for call in calls):
        sentence = f"{format_outstanding_effects(tools)}; all are being compensated now"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.MAY_STAND, topic, sentence)
        return
    flagged = Counter[str | None](call.tool for call in calls if call.is_flagged)
    yield Diagnosis(
        Severity.CRITICAL,
        DiagnosisKind.MAY_STAND,
        topic,
        format_alert(
            tools, flagged, _without_undo(settings, bootstrap, calls), format_log_options(settings, bootstrap)
        ),
    )
    if report is None:
        return
    for calls_of_tool in report.not_final:
        sentence = format_non_final_undo_warning(*calls_of_tool)
        yield Diagnosis(Severity.WARNING, DiagnosisKind.NOT_FINAL, f"tool {calls_of_tool.tool}", sentence)


def _without_undo(settings: Settings, bootstrap: str, calls: Iterable[_CallSummary]) -> set[str]:
    deadline_s = time.monotonic() + _LOOK_S
    try:
        archive = open_source_log(settings, bootstrap, lambda: time.monotonic() > deadline_s)
        return find_tools_without_undo(archive, ((call.tool, call.call_id, call.opened_at_ms) for call in calls))
    except (EpochfenceError, Stopped):
        return set()


def _report(settings: Settings, bootstrap: str, calls: Iterable[_CallSummary]) -> Report | None:
    """Audit the log from when the oldest of these calls opened. Return None on a timeout or error."""
    deadline_s = time.monotonic() + _LOOK_S
    since_ms = min(call.opened_at_ms for call in calls)
    try:
        archive = open_source_log(settings, bootstrap, lambda: time.monotonic() > deadline_s)
        return make_report(archive, sorted({call.partition for call in calls}), TimeRange(since_ms))
    except (EpochfenceError, Stopped):
        return None


def _waiting(waiting: list[_CallSummary], topic: str, now_ms: int) -> Diagnosis:
    oldest = min(waiting, key=lambda call: call.live_since_ms)
    many = f"{len(waiting)} calls have" if len(waiting) > 1 else "a call has"
    sentence = (
        f"{many} been waiting for an undo for more than {WAITING_S:.0f} s. The oldest is "
        f"{printable(oldest.call_id)} of the tool {printable(oldest.tool)}, for "
        f"{(now_ms - oldest.live_since_ms) / 1000:.0f} s: check that its agent or compensator is running"
    )
    return Diagnosis(Severity.WARNING, DiagnosisKind.WAITING_CALLS, topic, sentence)
