"""`epochfence table`: prints the epoch table, which holds the current state of each call.

A *standing* call was aborted, but its side effect may still exist.
"""

import sys
from collections import Counter
from typing import Annotated

import typer

from epochfence.audit.render.messages import format_alert
from epochfence.cli._line_printer import LinePrinter
from epochfence.cli._log_options import fetch_tools_without_undo, format_current_options
from epochfence.cli._options import BootstrapServers, OutcomeOption, Prefix
from epochfence.cli._print_table import STATUSES, encode_call_json, print_call, print_piped_table, print_terminal_table
from epochfence.cli._streams import notify, print_json_line
from epochfence.errors import EpochfenceError, UsageError, tag_not_found
from epochfence.log.discovery import find_log
from epochfence.logger import configure_logs
from epochfence.operations.table_listing import TableFilter, TableListing
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.settings import load_settings
from epochfence.stories.commands import suggest_search
from epochfence.stories.states import parse_state


def register(app: typer.Typer) -> None:
    app.command("table", epilog="Example: epochfence table --unsettled")(table)


def table(
    call_id: Annotated[str | None, typer.Argument(metavar="CALL_ID", help="Print every field of this call.")] = None,
    status: Annotated[
        str | None, typer.Option(metavar="STATUS", help=f"Print only calls with this status: {', '.join(STATUSES)}.")
    ] = None,
    unsettled: Annotated[
        bool, typer.Option("--unsettled", help="Print only calls with a possible late effect still to undo.")
    ] = False,
    standing: Annotated[
        bool, typer.Option("--standing", help="Print only aborted calls whose effect may remain: see `resolve`.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each call as one line of JSON, with arguments.")
    ] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    outcome: OutcomeOption = None,
) -> None:
    """Print the current state of each retained call.

    The first line counts unresolved effects by tool, if there are any. A terminal shows each call's id, tool, outcome
    and start. Piped output has the protocol's columns, and also lists finished undos, rollbacks and transactions.

    The table lags the decisions by up to two seconds, and closed calls expire after `retention_ms`. Exits with 1 if the
    named call is not in it.
    """
    parsed_status = _parse_status(status)
    table_filter = TableFilter(parsed_status, None if outcome is None else parse_state(outcome), unsettled, standing)
    if call_id is not None and table_filter != TableFilter():
        raise UsageError(
            "CALL_ID cannot be combined with --status, --outcome, --unsettled or --standing (the last two take no "
            f"value): leave out {call_id!r:.60} or the option"
        )
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    listing = TableListing(settings, find_log(settings), notify)
    configure_logs()
    printer = LinePrinter()
    if call_id is None:
        standing_calls, undo_states = listing.scan_effects_and_undos()  # the states of rollbacks, by undo call id
        has_unrelated_filter = (status is not None or unsettled) and not standing
        if standing_calls and not as_json and not has_unrelated_filter:
            printer.print_text(_build_alert(standing_calls, bootstrap_servers, prefix))
        partitions = listing.read_partitions(table_filter, undo_states)
        if sys.stdout.isatty() and not as_json:
            print_terminal_table(printer, partitions, undo_states)
        else:
            print_piped_table(printer, partitions, as_json, undo_states)
        listing.warn_if_incomplete()
        return
    call, undo_states = listing.read_call_with_undo(call_id)
    if call is None:
        listing.warn_if_incomplete()
        message = (
            f"there is no call {call_id!r} in {settings.topic_prefix}epoch-table, which omits expired calls. "
            + suggest_search(call_id, format_current_options(bootstrap_servers, prefix))
        )
        raise tag_not_found("call", EpochfenceError(message))
    if as_json:
        print_json_line(encode_call_json(call, undo_states))
    else:
        print_call(printer, call, undo_states)


def _parse_status(name: str | None) -> Status | None:
    if name is None:
        return None
    if name.upper() not in STATUSES:
        raise UsageError(
            f"invalid --status {name!r:.60}: choose one of {', '.join(STATUSES)}. "
            "For outcomes such as done or failed, use --outcome"
        )
    return Status(name.upper())


def _build_alert(records: list[CallRecord], bootstrap_servers: str | None, prefix: str | None) -> str:
    counts_by_tool = Counter[str | None](record.tool for record in records)
    # Without `may_stand`, a call is only flagged: `resolve` cannot undo it, as rules version 1 dropped its arguments.
    unresolvable_by_tool = Counter[str | None](record.tool for record in records if not record.may_stand)
    calls = [(record.tool, record.call_id, record.opened_at_ms) for record in records]
    tools_without_undo = fetch_tools_without_undo(calls, bootstrap_servers, prefix)
    log_options = format_current_options(bootstrap_servers, prefix)
    return format_alert(counts_by_tool, unresolvable_by_tool, tools_without_undo, log_options)
