"""`doctor` check for events that the processor rejected, which point to a misconfigured sender.

A rejected success result is the most serious case: the tool's effect happened, but its call does not record it.
"""

import time
from collections.abc import Iterator

from epochfence.audit.live_sources import open_source_log
from epochfence.audit.rejected_inputs import fetch_offset_ranges, limit_to_newest
from epochfence.audit.rejected_successes import EffectState, read_rejections
from epochfence.errors import LogError
from epochfence.log.discovery import format_log_options
from epochfence.log.kafka.reader import Stopped
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, Severity
from epochfence.settings import Settings

RECENT_MS = 3_600_000  # a sender with no rejection for this long is assumed to be fixed
_MAX_OFFSETS_SCANNED = 25_000
_SCAN_TIMEOUT_S = 20.0


def check_rejected_inputs(settings: Settings, address: str, now_ms: int) -> Iterator[Diagnosis]:
    """Scan the newest records of each range that `fetch_offset_ranges` lists. Raises ClusterError."""
    topic = topic_name(settings.topic_prefix, DECISIONS)
    deadline_s = time.monotonic() + _SCAN_TIMEOUT_S
    message = "the search for rejected inputs was incomplete: run `epochfence audit rejected` for a full search"
    incomplete_scan = Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, topic, message)
    try:
        log = open_source_log(settings, address, lambda: time.monotonic() > deadline_s)
        full_ranges = fetch_offset_ranges(log)
        recent_ranges = limit_to_newest(full_ranges, _MAX_OFFSETS_SCANNED)
        rejections = read_rejections(log, recent_ranges)
    except (LogError, Stopped):
        yield incomplete_scan
        return
    if recent_ranges != full_ranges or not rejections.is_complete:
        yield incomplete_scan
    for group in rejections.groups.values():
        is_recent = now_ms - group.newest.timestamp_ms < RECENT_MS
        severity = Severity.WARNING if is_recent else Severity.NOTE
        yield Diagnosis(severity, DiagnosisKind.REJECTED_INPUTS, group.kind.topic, str(group))
    # NO_CALL is only a note: no command can resolve an unknown call, so `doctor` would otherwise fail forever.
    severities = {
        EffectState.MAY_EXIST: Severity.CRITICAL,
        EffectState.NOT_CHECKED: Severity.WARNING,
        EffectState.NO_CALL: Severity.NOTE,
    }
    results_topic = topic_name(settings.topic_prefix, "results")
    for state, warning in rejections.format_warnings(format_log_options(settings, address)):
        yield Diagnosis(severities[state], DiagnosisKind.REJECTED_SUCCESSES, results_topic, warning)
