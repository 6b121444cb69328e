"""Makes an incident report as one page, with links from its calls to their timelines."""

import os
from collections import Counter
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote

from epochfence.audit.archive import Archive
from epochfence.audit.render.pages import make_page
from epochfence.audit.render.report_charts import VERDICTS, by_verdict, charts, outcome_charts
from epochfence.audit.render.timeline import page
from epochfence.audit.render.words import advice, only_flagged, standing_effects, was_not_final
from epochfence.audit.report import Distribution, Report, verdict_and_reason
from epochfence.audit.timeline import read_timelines
from epochfence.audit.times import TimeRange, duration_words, when
from epochfence.errors import UsageError
from epochfence.stories.commands import Advice
from epochfence.wire.routing import partition_of

SHOWN = 50
"""The page shows this many calls of each list, and links to their timelines."""

Links = Mapping[str, str]
"""call_id -> address of its timeline, escaped for an attribute."""


def report_page(report: Report, links: Links, log_options: str = "") -> str:
    """The page in UTF-8. `log_options` go into its commands."""
    buckets = list(report.over_time)
    return make_page(
        "report",
        {"spread": _spread},
        report=report,
        links=links,
        most_calls=SHOWN,
        alarms=_alarms(report),
        steps=report_advice(report, log_options),
        range_words=range_words(report),
        outcome_charts=list(outcome_charts(report.outcomes_over_time, report.over_time.width_ms)),
        charts=list(charts(report, buckets)),
        verdicts=VERDICTS,
        by_verdict=[(bucket.start_ms, by_verdict(bucket.counts)) for bucket in buckets],
        decided=[(verdict_and_reason(*pair), count) for pair, count in report.decided.most_common()],
    )


def report_advice(report: Report, log_options: str = "") -> list[Advice]:
    """The commands for the calls whose effect may still exist."""
    flagged = {one.call for one in report.flagged}
    tools = Counter(one.call.tool for one in report.may_stand if one.call not in flagged)
    return advice(tools, report.without_undo, log_options)


def _alarms(report: Report) -> list[str]:
    """The effects that may still exist."""
    sentences = [standing_effects(report.may_stand_by_tool)] if report.may_stand else []
    sentences += [only_flagged(len(report.flagged))] if report.flagged else []
    return [*sentences, *(was_not_final(*one) for one in report.not_final)]


def _spread(spread: Distribution, what: str) -> str:
    p50, p99, longest = spread.percentile(50), spread.percentile(99), spread.max_ms
    if p50 is None or p99 is None or longest is None:
        return ""
    return f"{what}: p50 {duration_words(p50)}, p99 {duration_words(p99)}, at most {duration_words(longest)}."


def range_words(report: Report) -> str:
    """The range of the report in two sentences, and its missing parts."""
    lacks = f" In part: {'; '.join(report.lacks)}." if report.lacks else ""
    asked = asked_for(report.asked)
    if report.first_ms is None or report.last_ms is None:
        return f"Nothing was decided in this range{asked}.{lacks}"
    return (
        f"{report.decisions:,} decisions from {when(report.first_ms)} to {when(report.last_ms)} by the broker's time "
        f"of the decision{asked}, in partitions {', '.join(map(str, report.partitions))}. {report.calls:,} calls: "
        f"{report.opened:,} opened in the range, {report.opened_before:,} before it, {report.cancelled_before_open:,} "
        f"cancelled before they opened.{lacks}"
    )


def asked_for(within: TimeRange) -> str:
    """The requested range as an addition to a sentence; empty for all time."""
    since, until = (None if at is None else when(at) for at in within)
    return f" (asked for: {since or 'the beginning'} to {until or 'the end'})" if since or until else ""


# ---- files ------------------------------------------------------------------------------------------------------


_NAME_CHARACTERS = 40


def write_pages(
    archive: Archive,
    report: Report,
    file: Path,
    timelines: Path | None = None,
    log_options: str = "",
    *,
    bodies: bool = True,
) -> int:
    """Write the report to `file`, and the timelines into a directory, by default beside it.

    Returns the number of timelines. A timeline has the range of the report. If the report is about calls from before,
    it has everything before too. Raises UsageError if a file cannot be written, and the errors of `read_timeline`.
    `log_options` go into the commands. Without `bodies`, the timelines have no arguments and no answers.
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
        file.write_text(report_page(report, links, log_options), "utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {error.filename or file}: {error.strerror}") from None
    return len(links)


def _named(report: Report, partition_count: int) -> Mapping[int, set[str]]:
    by_partition: dict[int, set[str]] = {}
    for call in report.named(SHOWN):
        by_partition.setdefault(call.partition, set()).add(call.call_id)
    for group in report.groups[:SHOWN]:
        number = partition_of(group.example.encode(), partition_count)
        if number in report.partitions:
            by_partition.setdefault(number, set()).add(group.example)
    return by_partition


def file_name(call_id: str) -> str:
    """A file name for a call: the allowed characters of its id, and a digest of the whole id."""
    plain = "".join(c if c.isascii() and (c.isalnum() or c in "-_") else "_" for c in call_id[:_NAME_CHARACTERS])
    return f"call-{plain}-{sha256(call_id.encode()).hexdigest()[:12]}.html"
