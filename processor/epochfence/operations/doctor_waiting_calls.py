"""Finds problems in the epoch table: effects that may still exist, and calls that wait for a compensator."""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from epochfence.audit.archive import archive_of
from epochfence.audit.escalated_calls import tools_without_undo, unfinished_calls
from epochfence.audit.render.decision_sentences import alarm, standing_effects, was_not_final
from epochfence.audit.report import Report, make_report
from epochfence.audit.time_ranges import TimeRange
from epochfence.call_view.dispatches import waits_for_compensator
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.choice import options_of
from epochfence.log.kafka.reader import Stopped
from epochfence.log.topics import topic_name
from epochfence.operations.doctor_findings import Diagnosis, DiagnosisKind, Severity
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.text.printable import printable

WAITING_S = 60.0
"""A running compensator is faster than this."""
_LOOK_S = 10.0
"""The longest time to read the table, and to read the decisions."""


class _CallSummary(NamedTuple):
    """The facts about a call that are kept."""

    partition: int
    call_id: str
    tool: str
    opened_at_ms: int
    live_since_ms: int
    waits: bool
    """Whether it has waited for a compensator for more than WAITING_S."""
    may_stand: bool
    """Whether an effect of it may still exist."""
    is_late: bool
    """Whether a success came after the commit with `orphans = REPORT`."""
    is_flagged: bool
    """Whether it cannot be compensated again."""
    is_seen_to: bool
    """Whether its compensation was sent less than WAITING_S ago."""


def examine_waiting_calls(settings: Settings, address: str, now_ms: int) -> Iterator[Diagnosis]:
    """Find calls whose effect may still exist, and calls that have waited for their compensator for WAITING_S.

    Raises ClusterError.
    """
    topic = topic_name(settings.topic_prefix, "epoch-table")
    deadline_s = time.monotonic() + _LOOK_S
    calls: list[_CallSummary] = []
    try:
        archive = archive_of(settings, address, lambda: time.monotonic() > deadline_s)
        for number in archive.partitions:
            newest: dict[bytes | None, _CallSummary] = {}
            for found, record in unfinished_calls(archive, number):
                newest.pop(found.key, None)
                call = None
                if record is not None:
                    call = _call(number, record, now_ms)
                if call is not None and (call.waits or call.may_stand):
                    newest[found.key] = call
            calls += newest.values()  # only at the end, because a later record may replace an earlier one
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


# ---- effects that may still stand -----------------------------------------------------------------------------------


def _standing(settings: Settings, bootstrap: str, calls: list[_CallSummary], topic: str) -> Iterator[Diagnosis]:
    """Report the effects that may still stand. It is only a note if a compensator is working on all of them."""
    late = [call for call in calls if call.is_late]
    report = None
    if late:
        report = _report(settings, bootstrap, late)
    if report is not None:
        # The record does not show whether a flagged effect came before the OK or after it. The log does.
        stands = {(waiting.call.partition, waiting.call.call_id) for waiting in report.may_stand}
        calls = [call for call in calls if not call.is_flagged or (call.partition, call.call_id) in stands]
    if not calls:
        return
    tools = Counter[str | None](call.tool for call in calls)
    if all(call.is_seen_to for call in calls):
        sentence = f"{standing_effects(tools)}; all are being compensated now"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.MAY_STAND, topic, sentence)
        return
    flagged = Counter[str | None](call.tool for call in calls if call.is_flagged)
    yield Diagnosis(
        Severity.CRITICAL,
        DiagnosisKind.MAY_STAND,
        topic,
        alarm(tools, flagged, _without_undo(settings, bootstrap, calls), options_of(settings, bootstrap)),
    )
    if report is None:
        return
    for calls_of_tool in report.not_final:
        sentence = was_not_final(*calls_of_tool)
        yield Diagnosis(Severity.WARNING, DiagnosisKind.NOT_FINAL, f"tool {calls_of_tool.tool}", sentence)


def _without_undo(settings: Settings, bootstrap: str, calls: Iterable[_CallSummary]) -> set[str]:
    deadline_s = time.monotonic() + _LOOK_S
    try:
        archive = archive_of(settings, bootstrap, lambda: time.monotonic() > deadline_s)
        return tools_without_undo(archive, ((call.tool, call.call_id, call.opened_at_ms) for call in calls))
    except (EpochfenceError, Stopped):
        return set()


def _report(settings: Settings, bootstrap: str, calls: Iterable[_CallSummary]) -> Report | None:
    """The report since the first of these calls opened; None if it takes too long."""
    deadline_s = time.monotonic() + _LOOK_S
    since_ms = min(call.opened_at_ms for call in calls)
    try:
        archive = archive_of(settings, bootstrap, lambda: time.monotonic() > deadline_s)
        return make_report(archive, sorted({call.partition for call in calls}), TimeRange(since_ms))
    except (EpochfenceError, Stopped):
        return None


# ---- calls without a compensator ------------------------------------------------------------------------------------


def _waiting(waiting: list[_CallSummary], topic: str, now_ms: int) -> Diagnosis:
    oldest = min(waiting, key=lambda call: call.live_since_ms)
    many = f"{len(waiting)} calls have" if len(waiting) > 1 else "a call has"
    sentence = (
        f"{many} been waiting for an undo for more than {WAITING_S:.0f} s. The oldest is "
        f"{printable(oldest.call_id)} of the tool {printable(oldest.tool)}, for "
        f"{(now_ms - oldest.live_since_ms) / 1000:.0f} s: check that its agent or compensator is running"
    )
    return Diagnosis(Severity.WARNING, DiagnosisKind.WAITING_CALLS, topic, sentence)
