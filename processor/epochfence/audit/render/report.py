"""Writes an incident report as an HTML page, plus a linked timeline page for each call that it lists."""

import os
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote

from epochfence.audit.archive import LogSource
from epochfence.audit.render.pages import render_page
from epochfence.audit.render.report_charts import (
    VERDICTS,
    build_decision_charts,
    build_outcome_charts,
    count_by_verdict,
)
from epochfence.audit.render.report_sections import build_report_sections
from epochfence.audit.render.timeline import page
from epochfence.audit.report import Report
from epochfence.audit.time_ranges import TimeRange
from epochfence.audit.timeline import read_timelines
from epochfence.errors import build_write_error
from epochfence.system.files import write_private
from epochfence.text.local_paths import to_local_path
from epochfence.wire.routing import partition_for_key

MAX_CALLS_PER_LIST = 50
_MAX_SLUG_CHARS = 40

TimelineLinks = Mapping[str, str]
"""call_id -> the percent-encoded URL of its timeline."""


def render_report_page(
    report: Report, links: TimelineLinks, log_options: str = "", warnings: Sequence[str] = ()
) -> str:
    buckets = list(report.over_time)
    return render_page(
        "report",
        report=report,
        sections=build_report_sections(report, MAX_CALLS_PER_LIST, log_options),
        links=links,
        warnings=warnings,
        outcome_charts=build_outcome_charts(report.outcomes_over_time, report.over_time.width_ms),
        charts=build_decision_charts(report, buckets),
        verdicts=VERDICTS,
        by_verdict=[(bucket.start_ms, count_by_verdict(bucket.counts)) for bucket in buckets],
    )


def write_pages(
    archive: LogSource,
    report: Report,
    file: Path,
    timelines: Path | None = None,
    log_options: str = "",
    *,
    bodies: bool = True,
    warnings: Sequence[str] = (),
) -> int:
    """Write the report to `file` and its timelines to a directory, and return the number of timelines.

    `timelines` defaults to a directory next to `file`. Timelines cover the report's range, extended back to the start
    of the log if any call opened earlier. If `bodies` is False, they omit arguments and results. `log_options` are CLI
    options to append to suggested commands. `warnings` appear at the top of the report.

    Raises UsageError if a file cannot be written, and the errors of `read_timeline`.
    """
    file = to_local_path("file", file)
    directory = to_local_path("timelines", timelines or file.with_name(f"{file.stem}-timelines"))
    links = dict[str, str]()
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for partition, call_ids in _group_listed_calls(report, archive.facts.partition_count).items():
            within = TimeRange(None if report.opened_before else report.asked.since_ms, report.asked.until_ms)
            for call_id, timeline in read_timelines(archive, partition, call_ids, within).items():
                name = to_timeline_file_name(call_id)
                timeline_html = page(timeline.shown(log_options, bodies=bodies))
                write_private(directory / name, timeline_html.encode())
                links[call_id] = quote(os.path.relpath(directory / name, file.parent).replace(os.sep, "/"))
        write_private(file, render_report_page(report, links, log_options, warnings).encode())
    except OSError as error:
        raise build_write_error(error.filename or file, error) from None
    return len(links)


def _group_listed_calls(report: Report, partition_count: int) -> Mapping[int, set[str]]:
    """Return the ids of the calls shown on the report page, by partition."""
    by_partition: dict[int, set[str]] = {}
    for call in report.named(MAX_CALLS_PER_LIST):
        by_partition.setdefault(call.partition, set()).add(call.call_id)
    for group in report.groups[:MAX_CALLS_PER_LIST]:
        partition = partition_for_key(group.example.encode(), partition_count)
        if partition in report.partitions:
            by_partition.setdefault(partition, set()).add(group.example)
    return by_partition


def to_timeline_file_name(call_id: str) -> str:
    """Build a safe file name from a slug of the call id and, for uniqueness, its hash."""
    slug = "".join(c if c.isascii() and (c.isalnum() or c in "-_") else "_" for c in call_id[:_MAX_SLUG_CHARS])
    return f"call-{slug}-{sha256(call_id.encode()).hexdigest()[:12]}.html"
