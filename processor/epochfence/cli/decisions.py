"""`epochfence decisions`: prints or tails the committed decisions.

A decision is the processor's verdict on one event. It may carry a dispatch, which instructs a client to run a tool or
an undo.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Annotated

import typer

from epochfence.broker import find_log
from epochfence.cli._lines import STATE_CELLS, STATE_STYLES, STATUS_STYLES, UNSETTLED_STYLE, Cell, Lines, moment, size
from epochfence.cli._options import BootstrapServers, OnePartition, Prefix, ToolOption
from epochfence.cli._streams import end_if_reader_left, notify
from epochfence.clients.reading.listing import ReaderPosition, list_decisions
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import configure_logs
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType, Reason, Status, Verdict
from epochfence.settings import load_settings
from epochfence.stories import state_after
from epochfence.stories.sentences import describe_orphan, is_named
from epochfence.text.printable import printable
from epochfence.wire.jsonl import write_decision

VERDICT_STYLES = {
    Verdict.OPEN: "cyan",
    Verdict.FENCE: "yellow",
    Verdict.COMMIT: "bold green",
    Verdict.REJECT: "red",
    Verdict.SETTLE: "green",
    Verdict.ESCALATE: "bold red",
}
_PARTITION = 3
_SEQ = 6
_CALL = 12
_EVENT = 14
_VERDICT = 26
_STATUS = 15
_RELEASES = 18
_TIME = 23


def register(app: typer.Typer) -> None:
    """Add the subcommand to the command line."""
    app.command("decisions", epilog="Example: epochfence decisions --call 7 --follow")(decisions)


def decisions(
    call: Annotated[
        str | None, typer.Option(metavar="CALL_ID", help="Print the decisions about this call only.")
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", help="Tail the log until Ctrl-C, SIGTERM or a closed pipe.")
    ] = False,
    from_beginning: Annotated[
        bool,
        typer.Option(
            "--from-beginning/--from-now", help="Where to begin. --from-now needs --follow.", show_default=False
        ),
    ] = True,
    partition: OnePartition = None,
    limit: Annotated[int | None, typer.Option(min=1, metavar="N", help="Stop after N decisions.")] = None,
    as_json: Annotated[
        bool,
        typer.Option("--json", help="Print each decision as one line of JSON, with arguments and payloads."),
    ] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="Begin at this time, written as for `audit report`: 2h, 00:10.")
    ] = None,
    tool: ToolOption = None,
    after: Annotated[
        str | None,
        typer.Option(
            metavar="POSITION",
            help="Continue after the line with this `position`. With --follow or --after, each JSON line has one.",
        ),
    ] = None,
) -> None:
    """Print the committed decisions, oldest first.

    The columns are partition, sequence number, call, event and epoch, verdict and reason, the resulting live epoch and
    status, the dispatch (or a commit's payload size), UTC time, and the outcome if the decision sets one.

    Lines are merged by broker timestamp, and keep sequence order within a partition.
    """
    if not from_beginning and not follow:
        raise UsageError("--from-now needs --follow")
    if after is not None and (since is not None or not from_beginning):
        raise UsageError("--after, --since and --from-now each say where to begin: give one of them")
    position = None
    if follow or after is not None:
        position = ReaderPosition(after)
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    bootstrap = find_log(settings)
    configure_logs()
    is_told_to_stop: Callable[[], bool] = StopFlag() if follow else lambda: False

    def stopping() -> bool:
        if follow:
            end_if_reader_left()
        return is_told_to_stop()

    if follow and tool is not None:
        try:
            _require_tool(tool, bootstrap_servers, prefix)
        except UsageError as error:
            # Only warn, since the tool's first call may arrive while following.
            notify(str(error))
    listed = list_decisions(
        settings,
        bootstrap,
        call_id=call,
        partition=partition,
        follow=follow,
        from_now=not from_beginning,
        start=_offsets(since, bootstrap_servers, prefix),
        position=position,
        stop=stopping,
        notify=notify,
    )
    if _show(islice(_of_tool(listed, tool), limit), as_json, follow, position) or follow:
        return
    if tool is not None:
        _require_tool(tool, bootstrap_servers, prefix)
    if not as_json and (tool is not None or since is not None or after is not None):
        notify("no decision fits")
    elif not as_json:
        notify("nothing is decided yet" if call is None else "there is no decision about this call")


def _require_tool(tool: str, bootstrap_servers: str | None, prefix: str | None) -> None:
    # Imported lazily: it loads the audit package, which only --tool and --since need.
    from epochfence.cli._log_options import require_tool

    require_tool(tool, (), bootstrap_servers, prefix)


def _offsets(since: str | None, bootstrap_servers: str | None, prefix: str | None) -> dict[int, int]:
    """Return each partition's first offset at or after --since."""
    if since is None:
        return {}
    from epochfence.audit.time_ranges import fetch_offset_for_time
    from epochfence.cli._log_options import open_cluster, time_range

    since_ms = time_range(since, None).since_ms or 0
    archive = open_cluster(bootstrap_servers, prefix)
    return {
        n: fetch_offset_for_time(archive.partition(n), archive.facts.decisions_topic, since_ms)
        for n in archive.partitions
    }


def _of_tool(listed: Iterable[CommittedDecision], tool: str | None) -> Iterator[CommittedDecision]:
    for committed in listed:
        # Release 0.1.0 stored the tool name only in the dispatch.
        dispatch = committed.decision.dispatch
        if tool is None or is_named(committed.decision.tool or (dispatch.tool if dispatch else ""), tool):
            yield committed


def _show(listed: Iterable[CommittedDecision], as_json: bool, flush: bool, position: ReaderPosition | None) -> bool:
    """Print the decisions and return whether there were any. `position` advances as `stream` is consumed."""
    lines = Lines()
    count = 0
    for count, committed in enumerate(listed, 1):
        if as_json:
            line = write_decision(committed.decision)
            # Splice the resume position in before the closing brace and newline.
            lines.json(line if position is None else line[:-2] + f', "position": "{position}"}}\n'.encode())
        else:
            if count == 1:
                lines.make_room_for([committed.decision.call_id])
                lines.row(_header())
            _print(lines, committed)
        if flush:
            lines.flush()
    return count > 0


def _header() -> list[Cell]:
    return [
        Cell("P", _PARTITION, "bold", right=True),
        Cell("SEQ", _SEQ, "bold", right=True),
        Cell("CALL", _CALL, "bold", yields=True),
        Cell("EVENT, EPOCH", _EVENT, "bold"),
        Cell("VERDICT, REASON", _VERDICT, "bold"),
        Cell("LIVE, STATUS", _STATUS, "bold"),
        Cell("RELEASES", _RELEASES, "bold"),
        Cell("TIME (UTC)", _TIME, "bold"),
        Cell("OUTCOME", STATE_CELLS, "bold"),
    ]


def _print(lines: Lines, committed: CommittedDecision) -> None:
    lines.row(decision_cells(committed))
    notes = decision_notes(committed.decision)
    if notes:
        lines.row([Cell("", _PARTITION + 1 + _SEQ), Cell(f"^ {notes}", style=UNSETTLED_STYLE)])


def decision_cells(committed: CommittedDecision) -> list[Cell]:
    decision = committed.decision
    style = VERDICT_STYLES.get(decision.verdict, "")
    state = state_after(decision)
    return [
        Cell(str(committed.partition), _PARTITION, right=True),
        Cell(f"{decision.seq}", _SEQ, right=True),
        Cell(printable(decision.call_id), _CALL, yields=True),
        Cell(_event(decision), _EVENT),
        Cell(_verdict(decision), _VERDICT, style),
        Cell(*_status(decision)),
        Cell(_releases(decision), _RELEASES),
        Cell(moment(committed.timestamp_ms).removesuffix(" UTC"), _TIME),
        Cell(state or "", STATE_CELLS, STATE_STYLES[state] if state else ""),
    ]


def decision_notes(decision: Decision) -> str:
    notes = []
    if decision.orphaned_effect:
        notes.append(describe_orphan(decision.outcome))
    if decision.unsettled:
        notes.append("the call is unsettled")
    return "; ".join(notes)


def _event(decision: Decision) -> str:
    if decision.event is EventType.NONE:
        return "-"
    if decision.event is EventType.TOOL_CALL:
        return str(decision.event)
    return f"{decision.event} {'none' if decision.epoch is None else decision.epoch}"


def _verdict(decision: Decision) -> str:
    if decision.reason is Reason.NONE:
        return str(decision.verdict)
    return f"{decision.verdict} {decision.reason}"


def _status(decision: Decision) -> tuple[str, int, str]:
    """Return the status cell's text, width and style."""
    status = decision.status
    if status is None:
        return "-", _STATUS, ""
    return f"{decision.live_epoch:>2} {status}", _STATUS, STATUS_STYLES.get(Status(status), "")


def _releases(decision: Decision) -> str:
    """Describe the dispatch, or else the size of the committed payload."""
    dispatch = decision.dispatch
    if dispatch is not None:
        return f"{dispatch.action}#{dispatch.attempt} {size(dispatch.arguments)}"
    if decision.payload is None:
        return ""
    return f"payload {size(decision.payload)}"
