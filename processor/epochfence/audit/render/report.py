"""Writes an incident report as an HTML page, plus a linked timeline page for each call that it lists."""

import os
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote

from epochfence.audit.archive import Archive
from epochfence.audit.render.pages import make_page
from epochfence.audit.render.report_charts import VERDICTS, by_verdict, charts, outcome_charts
from epochfence.audit.render.report_sections import report_sections
from epochfence.audit.render.timeline import page
from epochfence.audit.report import Report
from epochfence.audit.time_ranges import TimeRange
from epochfence.audit.timeline import read_timelines
from epochfence.errors import UsageError
from epochfence.wire.routing import partition_of

SHOWN = 50

Links = Mapping[str, str]
"""call_id -> the percent-encoded URL of its timeline."""


def report_page(report: Report, links: Links, log_options: str = "", warnings: Sequence[str] = ()) -> str:
    buckets = list(report.over_time)
    return make_page(
        "report",
        report=report,
        sections=report_sections(report, SHOWN, log_options),
        links=links,
        warnings=warnings,
        outcome_charts=list(outcome_charts(report.outcomes_over_time, report.over_time.width_ms)),
        charts=list(charts(report, buckets)),
        verdicts=VERDICTS,
        by_verdict=[(bucket.start_ms, by_verdict(bucket.counts)) for bucket in buckets],
    )


_NAME_CHARACTERS = 40


def write_pages(
    archive: Archive,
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
    directory = timelines or file.with_name(f"{file.stem}-timelines")
    links = dict[str, str]()
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for number, call_ids in _named(report, archive.facts.partition_count).items():
            within = TimeRange(None if report.opened_before else report.asked.since_ms, report.asked.until_ms)
            for call_id, timeline in read_timelines(archive, number, call_ids, within).items():
                name = file_name(call_id)
                (directory / name).write_text(page(timeline.shown(log_options, bodies=bodies)), "utf-8")
                links[call_id] = quote(os.path.relpath(directory / name, file.parent).replace(os.sep, "/"))
        file.write_text(report_page(report, links, log_options, warnings), "utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {error.filename or file}: {error.strerror}") from None
    return len(links)


def _named(report: Report, partition_count: int) -> Mapping[int, set[str]]:
    """Return the ids of the calls shown on the report page, by partition."""
    by_partition: dict[int, set[str]] = {}
    for call in report.named(SHOWN):
        by_partition.setdefault(call.partition, set()).add(call.call_id)
    for group in report.groups[:SHOWN]:
        number = partition_of(group.example.encode(), partition_count)
        if number in report.partitions:
            by_partition.setdefault(number, set()).add(group.example)
    return by_partition


def file_name(call_id: str) -> str:
    """Build a safe file name from a slug of the call id and, for uniqueness, its hash."""
    plain = "".join(c if c.isascii() and (c.isalnum() or c in "-_") else "_" for c in call_id[:_NAME_CHARACTERS])
    return f"call-{plain}-{sha256(call_id.encode()).hexdigest()[:12]}.html"
