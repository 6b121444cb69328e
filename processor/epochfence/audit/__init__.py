"""Read-only API for inspecting and verifying an event log. See docs/guides/audit.md.

`open_cluster` and `open_export` return a `LogSource`, a read-only view of a log. Pass it to:

- `prove`, to verify the log's integrity.
- `read_timeline`, for the history of one call, or `make_report`, for an incident report.
- `what_if` or `last_writer_wins`, to replay the events under different conditions.
- `read_inputs` or `read_decisions`, for the decoded records (`Said` and `Decided`).

A test checks that no Kafka producer is reachable from this package.

Example:

    from epochfence.audit import open_cluster, prove, read_timeline
    from epochfence.clients.blocking import Planner, connect

    with connect() as connection, Planner(connection, compensated_elsewhere=True) as planner:
        planner.run(lambda run: "booked", tool="book", call_id="order-7")

    archive = open_cluster()
    assert prove(archive, at_rest=False).holds
    assert [moment.decision.verdict for moment in read_timeline(archive, "order-7").moments] == ["OPEN", "COMMIT"]
"""

from typing import TYPE_CHECKING

from epochfence.public import make_lazy_exports

if TYPE_CHECKING:
    from epochfence.audit.archive import Decided, LogSource, Said, read_decisions, read_inputs
    from epochfence.audit.export_reading import open_cluster, open_export
    from epochfence.audit.last_writer import LastWriterWins, last_writer_wins
    from epochfence.audit.render.report import write_pages
    from epochfence.audit.render.timeline import page as timeline_page
    from epochfence.audit.report import Report
    from epochfence.audit.report_builder import make_report
    from epochfence.audit.time_ranges import TimeRange, parse_time_ms
    from epochfence.audit.timeline import Moment, Timeline, read_timeline
    from epochfence.audit.verification.findings import Finding, FindingKind, Proof
    from epochfence.audit.verification.verifier import prove
    from epochfence.audit.what_if import Change, Move, Position, WhatIf, parse_move, parse_position, what_if
else:
    _EXPORTS_BY_MODULE = {
        "archive": "Decided LogSource Said read_decisions read_inputs",
        "export_reading": "open_cluster open_export",
        "last_writer": "LastWriterWins last_writer_wins",
        "render.report": "write_pages",
        "render.timeline": "timeline_page=page",
        "report": "Report",
        "report_builder": "make_report",
        "time_ranges": "TimeRange parse_time_ms",
        "timeline": "Moment Timeline read_timeline",
        "verification.findings": "Finding FindingKind Proof",
        "verification.verifier": "prove",
        "what_if": "Change Move Position WhatIf parse_move parse_position what_if",
    }
    __getattr__, __dir__ = make_lazy_exports(__name__, _EXPORTS_BY_MODULE)

__all__ = [
    "Change",
    "Decided",
    "Finding",
    "FindingKind",
    "LastWriterWins",
    "LogSource",
    "Moment",
    "Move",
    "Position",
    "Proof",
    "Report",
    "Said",
    "TimeRange",
    "Timeline",
    "WhatIf",
    "last_writer_wins",
    "make_report",
    "open_cluster",
    "open_export",
    "parse_move",
    "parse_position",
    "parse_time_ms",
    "prove",
    "read_decisions",
    "read_inputs",
    "read_timeline",
    "timeline_page",
    "what_if",
    "write_pages",
]
