"""`doctor` check for events that the processor rejected, which point to a misconfigured sender.

A rejected success result is the most serious case: the tool's effect happened, but its call does not record it.
"""

import time
from collections.abc import Iterator

from epochfence.audit.archive import open_source_log
from epochfence.audit.rejected_inputs import fetch_offset_ranges, limit_to_newest
from epochfence.audit.rejected_successes import EffectState, read_rejections
from epochfence.errors import LogError
from epochfence.log.choice import format_log_options
from epochfence.log.kafka.reader import Stopped
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.operations.doctor_findings import Diagnosis, DiagnosisKind, Severity
from epochfence.settings import Settings

RECENT_MS = 3_600_000
"""A sender with no rejection for this long is assumed to be fixed."""
_OFFSETS = 25_000
_LOOK_S = 20.0


def examine_rejected_inputs(settings: Settings, address: str, now_ms: int) -> Iterator[Diagnosis]:
    """Scan each partition's newest decisions, and any partitions added after setup. Raises ClusterError."""
    topic = topic_name(settings.topic_prefix, DECISIONS)
    deadline_s = time.monotonic() + _LOOK_S
    sentence = "not all of it was searched for rejected inputs: `epochfence audit rejected` does that"
    in_part = Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, topic, sentence)
    try:
        archive = open_source_log(settings, address, lambda: time.monotonic() > deadline_s)
        whole = fetch_offset_ranges(archive)
        newest = limit_to_newest(whole, _OFFSETS)
        found = read_rejections(archive, newest)
    except (LogError, Stopped):
        yield in_part
        return
    if newest != whole or not found.is_complete:
        yield in_part
    for group in found.groups.values():
        is_recent = now_ms - group.newest.timestamp_ms < RECENT_MS
        severity = Severity.WARNING if is_recent else Severity.NOTE
        yield Diagnosis(severity, DiagnosisKind.REJECTED_INPUTS, group.kind.topic, str(group))
    # NO_CALL is only a note: no command can resolve an unknown call, so `doctor` would otherwise fail forever.
    severities = {
        EffectState.MAY_EXIST: Severity.CRITICAL,
        EffectState.NOT_CHECKED: Severity.WARNING,
        EffectState.NO_CALL: Severity.NOTE,
    }
    results = topic_name(settings.topic_prefix, "results")
    for state, warning in found.format_warnings(format_log_options(settings, address)):
        yield Diagnosis(severities[state], DiagnosisKind.REJECTED_SUCCESSES, results, warning)
