"""`epochfence decisions`: prints or tails the committed decisions.

A decision is the processor's verdict on one event. It may carry a dispatch, which instructs a client to run a tool or
an undo.
"""

import sys
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Annotated

import typer
from rich.text import Text

from epochfence.cli._line_printer import Cell, LinePrinter, format_body_size, format_utc_time
from epochfence.cli._options import BootstrapServers, PartitionOption, Prefix, ToolOption
from epochfence.cli._print_columns import BATCH_SIZE, CallRow, render_columns
from epochfence.cli._streams import notify, print_json_line, raise_if_pipe_closed
from epochfence.cli._styles import STATE_STYLES, STATE_WIDTH, STATUS_STYLES, UNSETTLED_STYLE, VERDICT_STYLES
from epochfence.clients.reading.listing import ReaderPosition, list_decisions
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.discovery import find_log
from epochfence.logger import configure_logs
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Cause, EventType, Reason, Status
from epochfence.settings import load_settings
from epochfence.stories import state_after
from epochfence.stories.sentences import describe_orphan, matches_tool_name
from epochfence.text.formatting import printable
from epochfence.wire.jsonl import encode_decision_line

_PARTITION_WIDTH = 3
_SEQ_WIDTH = 6
_CALL_WIDTH = 12
_EVENT_WIDTH = 14
_VERDICT_WIDTH = 26
_STATUS_WIDTH = 15
_DISPATCH_WIDTH = 18
_TIME_WIDTH = 23
_SUMMARY_WIDTH = len("RESULT 1: REJECT STALE_EPOCH")


def register(app: typer.Typer) -> None:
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
    partition: PartitionOption = None,
    limit: Annotated[int | None, typer.Option(min=1, metavar="N", help="Stop after N decisions.")] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each decision as one line of JSON, with arguments and payloads.")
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

    A terminal shows the call, its tool, the outcome if the decision sets one, and the event with its epoch and verdict.
    Wider terminals show more.

    Piped output has partition, sequence number, call, event and epoch, verdict and reason, the resulting live epoch and
    status, the dispatch (or a commit's payload size), UTC time, and outcome.

    Lines are merged by broker timestamp, and keep sequence order within a partition.
    """
    if not from_beginning and not follow:
        raise UsageError("--from-now needs --follow")
    if after is not None and (since is not None or not from_beginning):
        raise UsageError("--after, --since and --from-now cannot be combined: give one of them")
    position = _parse_position(after) if follow or after is not None else None
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    address = find_log(settings)
    configure_logs()
    stop_requested: Callable[[], bool] = StopFlag() if follow else lambda: False

    def should_stop() -> bool:
        if follow:
            raise_if_pipe_closed()
        return stop_requested()

    if follow and tool is not None:
        try:
            _require_tool(tool, bootstrap_servers, prefix)
        except UsageError as error:
            notify(str(error))  # only a warning: the tool's first call may arrive while following
    stream = list_decisions(
        settings,
        address,
        call_id=call,
        partition=partition,
        follow=follow,
        from_now=not from_beginning,
        start=_fetch_start_offsets(since, bootstrap_servers, prefix),
        position=position,
        stop=should_stop,
        notify=notify,
    )
    selected = (each for each in stream if tool is None or matches_tool_name(_get_tool(each.decision), tool))
    printed_any = _print_decisions(islice(selected, limit), as_json=as_json, flush=follow, position=position)
    if printed_any or follow:
        return
    if tool is not None:
        _require_tool(tool, bootstrap_servers, prefix)
    if as_json:
        return
    if tool is not None or since is not None or after is not None:
        notify("no decision matches these options. Leave out --tool, --since or --after to see more")
    elif call is not None:
        notify(f"there is no decision about call {call!r}. Search for its id with `epochfence audit find TEXT`")
    else:
        notify("nothing is decided yet. If events were sent, `epochfence doctor` checks that a processor is running")


def _require_tool(tool: str, bootstrap_servers: str | None, prefix: str | None) -> None:
    # Imported lazily: it loads the audit package, which only --tool and --since need.
    from epochfence.cli._log_options import require_tool

    require_tool(tool, known_tools=(), bootstrap_servers=bootstrap_servers, prefix=prefix)


def _fetch_start_offsets(since: str | None, bootstrap_servers: str | None, prefix: str | None) -> dict[int, int]:
    if since is None:
        return {}
    from epochfence.audit.time_ranges import fetch_offset_for_time
    from epochfence.cli._log_options import open_live_log, parse_time_range

    since_ms = parse_time_range(since, None).since_ms or 0
    log = open_live_log(bootstrap_servers, prefix)
    topic = log.facts.decisions_topic
    return {partition: fetch_offset_for_time(log.partition(partition), topic, since_ms) for partition in log.partitions}


def _get_tool(decision: Decision) -> str:
    # Release 0.1.0 stored the tool name only in the dispatch.
    return decision.tool or (decision.dispatch.tool if decision.dispatch else "")


def _print_decisions(
    stream: Iterable[CommittedDecision], as_json: bool, flush: bool, position: ReaderPosition | None
) -> bool:
    """Print the decisions and return whether there were any. `position` advances as `stream` is consumed."""
    if sys.stdout.isatty() and not as_json:
        return _print_terminal_table(stream, batch_size=1 if flush else BATCH_SIZE)
    printer = LinePrinter()
    count = 0
    for count, committed in enumerate(stream, 1):
        if as_json:
            line = encode_decision_line(committed.decision)
            # Splice the resume position in before the closing brace and newline.
            print_json_line(line if position is None else line[:-2] + f', "position": "{position}"}}\n'.encode())
        else:
            if count == 1:
                printer.fit_id_column([committed.decision.call_id])
                printer.print_row(_build_header())
            _print_piped_row(printer, committed)
        if flush:
            printer.flush()
    return count > 0


def _print_terminal_table(stream: Iterable[CommittedDecision], batch_size: int) -> bool:
    """Print the decisions and return whether there were any."""
    printer = LinePrinter()
    printed_any = False
    required, optional = ("CALL", "TOOL", "OUTCOME", "EVENT: VERDICT"), ("TIME (UTC)", "DISPATCH", "PARTITION:SEQ")
    for line in render_columns(required, optional, map(_build_terminal_row, stream), batch_size):
        printer.print_text(line)
        printed_any = True
    return printed_any


def _build_terminal_row(committed: CommittedDecision) -> CallRow:
    decision = committed.decision
    state = state_after(decision)
    event = _format_event(decision)
    # Clients also send TIMEOUT events to abort a call, to start an undo and to query a call's state.
    if decision.event is EventType.TIMEOUT and decision.cause in (Cause.CANCELLED, Cause.OPERATOR):
        event = event.replace(EventType.TIMEOUT, "ABORT")
    summary = Cell(f"{event}: {_format_verdict(decision)}", _SUMMARY_WIDTH, VERDICT_STYLES.get(decision.verdict, ""))
    cells = [
        Cell(printable(decision.call_id)),
        Cell(printable(_get_tool(decision)) or "-"),
        Cell(state or "-", STATE_WIDTH, STATE_STYLES[state] if state else "dim"),
        Cell("state query", style="dim") if decision.is_question else summary,
        Cell(format_utc_time(committed.timestamp_ms).partition(".")[0]),
        Cell(_format_dispatch(decision), _DISPATCH_WIDTH),
        Cell(f"{committed.partition}:{decision.seq}"),
    ]
    warnings = format_decision_warnings(decision)
    return CallRow(cells, [Text(f"^ {warnings}", UNSETTLED_STYLE)] if warnings else [])


def _build_header() -> list[Cell]:
    return [
        Cell("P", _PARTITION_WIDTH, "bold", align_right=True),
        Cell("SEQ", _SEQ_WIDTH, "bold", align_right=True),
        Cell("CALL", _CALL_WIDTH, "bold", is_id=True),
        Cell("EVENT, EPOCH", _EVENT_WIDTH, "bold"),
        Cell("VERDICT, REASON", _VERDICT_WIDTH, "bold"),
        Cell("LIVE, STATUS", _STATUS_WIDTH, "bold"),
        Cell("RELEASES", _DISPATCH_WIDTH, "bold"),
        Cell("TIME (UTC)", _TIME_WIDTH, "bold"),
        Cell("OUTCOME", STATE_WIDTH, "bold"),
    ]


def _print_piped_row(printer: LinePrinter, committed: CommittedDecision) -> None:
    printer.print_row(build_decision_row(committed))
    if warnings := format_decision_warnings(committed.decision):
        printer.print_row([Cell("", _PARTITION_WIDTH + 1 + _SEQ_WIDTH), Cell(f"^ {warnings}", style=UNSETTLED_STYLE)])


def build_decision_row(committed: CommittedDecision) -> list[Cell]:
    decision = committed.decision
    state = state_after(decision)
    return [
        Cell(str(committed.partition), _PARTITION_WIDTH, align_right=True),
        Cell(f"{decision.seq}", _SEQ_WIDTH, align_right=True),
        Cell(printable(decision.call_id), _CALL_WIDTH, is_id=True),
        Cell(_format_event(decision), _EVENT_WIDTH),
        Cell(_format_verdict(decision), _VERDICT_WIDTH, VERDICT_STYLES.get(decision.verdict, "")),
        _build_status_cell(decision),
        Cell(_format_dispatch(decision), _DISPATCH_WIDTH),
        Cell(format_utc_time(committed.timestamp_ms).removesuffix(" UTC"), _TIME_WIDTH),
        Cell(state or "", STATE_WIDTH, STATE_STYLES[state] if state else ""),
    ]


def format_decision_warnings(decision: Decision) -> str:
    warnings = []
    if decision.orphaned_effect:  # a rejected result may have had an effect
        warnings.append(describe_orphan(decision.outcome))
    if decision.unsettled:  # such an effect has yet to be undone
        warnings.append("the call is unsettled")
    return "; ".join(warnings)


def _format_event(decision: Decision) -> str:
    if decision.event is EventType.NONE:
        return "-"
    if decision.event is EventType.TOOL_CALL:
        return str(decision.event)
    return f"{decision.event} {'none' if decision.epoch is None else decision.epoch}"


def _format_verdict(decision: Decision) -> str:
    return str(decision.verdict) if decision.reason is Reason.NONE else f"{decision.verdict} {decision.reason}"


def _build_status_cell(decision: Decision) -> Cell:
    if (status := decision.status) is None:
        return Cell("-", _STATUS_WIDTH)
    return Cell(f"{decision.live_epoch:>2} {status}", _STATUS_WIDTH, STATUS_STYLES.get(Status(status), ""))


def _format_dispatch(decision: Decision) -> str:
    if (dispatch := decision.dispatch) is not None:
        return f"{dispatch.action}#{dispatch.attempt} {format_body_size(dispatch.arguments)}"
    return "" if decision.payload is None else f"payload {format_body_size(decision.payload)}"


def _parse_position(after: str | None) -> ReaderPosition:
    try:
        return ReaderPosition(after)
    except UsageError as error:
        advice = "--json --follow prints that field. For a time, use --since instead of --after"
        raise UsageError(f"{error}. {advice}") from None
