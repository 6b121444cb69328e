"""`epochfence audit find` and `audit conversation`: search for calls by text or by conversation id.

Both print one summary per call on standard output, and totals and warnings on standard error.
"""

import re
from collections import Counter
from typing import Annotated

import typer

from epochfence.audit import search
from epochfence.audit.aliases import expand_alias
from epochfence.audit.archive import LogSource
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.successors import read_successors
from epochfence.audit.summaries import read_conversation
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.cli import _log_options
from epochfence.cli._log_options import FromDir, Since, Until, format_current_options, parse_time_range
from epochfence.cli._options import BootstrapServers, OutcomeOption, Prefix, TenantOption, ToolOption
from epochfence.cli._print_summaries import print_summaries
from epochfence.cli._streams import notify
from epochfence.cli.audit_commands.rejected import warn_of_rejected_successes
from epochfence.errors import EpochfenceError, UsageError, tag_not_found
from epochfence.stories.sentences import format_state_counts
from epochfence.stories.states import parse_state
from epochfence.stories.story import Story

_FIND_HINT = ". `epochfence audit find` takes any text, and prints the conversation of each call"
AsJson = Annotated[bool, typer.Option("--json", help="Print each call as one line of JSON, with arguments and answer.")]


def register(audit: typer.Typer) -> None:
    audit.command(epilog="Example: epochfence audit find 4711 --since 2h")(find)
    audit.command(epilog="Example: epochfence audit conversation thread-7")(conversation)


def find(
    text: Annotated[
        str | None, typer.Argument(metavar="TEXT", help="An order number, address, UUID, trace id or error message.")
    ] = None,
    since: Since = None,
    until: Until = None,
    tool: ToolOption = None,
    outcome: OutcomeOption = None,
    unanswered: Annotated[
        bool, typer.Option("--unanswered", help="Only calls that got no result and that no operator has closed.")
    ] = False,
    anywhere: Annotated[bool, typer.Option("--anywhere", help="Also find TEXT inside longer words.")] = False,
    limit: Annotated[
        int, typer.Option(min=1, max=100_000, metavar="N", help="Print the newest N calls, up to 100000.")
    ] = search.DEFAULT_LIMIT,
    as_json: AsJson = False,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    finished: Annotated[
        bool, typer.Option("--finished", help="Only calls that were in doubt, and that a fence has finished or kept.")
    ] = False,
    unresolved: Annotated[
        bool, typer.Option("--unresolved", help="Only calls that are being undone or escalated.")
    ] = False,
    cause: Annotated[
        str | None, typer.Option(metavar="KEY", help="Only escalated calls with this cause, such as no-undo.")
    ] = None,
    tenant: TenantOption = None,
) -> None:
    """Search for calls and show their outcomes.

    The search is case-insensitive, and covers ids, labels, arguments, results and errors, including those of expired
    calls. Whole-word matches take precedence, so 4711 then does not find 14711. `'order 4711'`, in quotes, also
    matches `"order": 4711`. A `this_call().uuid` finds its call, and so do its first eight digits.

    An escalated call shows its cause, and its successor if a later equal call succeeded.

    TEXT or a filter, such as --tool or --since, is required.

    Exits with 1 if nothing matches.
    """
    state = None if outcome is None else parse_state(outcome)
    call_filter = OutcomeFilter(tool, state, unanswered, finished, unresolved, cause, tenant)
    if since and text and re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d(:\d\d)?", f"{since} {text}"):
        raise UsageError(f"--since takes one word with a time zone: write {since}T{text}Z for UTC")
    time_window = parse_time_range(since, until)
    if text is not None and not text.strip():
        raise UsageError("TEXT is empty: give a word to search for, such as an order number")
    has_filter = call_filter != OutcomeFilter() or time_window != ALL_TIME
    if text is None and not has_filter:
        raise UsageError(
            "give a text, or choose calls by --tool, --tenant, --outcome, --cause, --unresolved, --unanswered, "
            "--finished, --since or --until"
        )
    if anywhere and text is None:
        notify("--anywhere has no effect without TEXT: give a text, or leave it out")
    log = _log_options.open_log(bootstrap_servers, prefix, from_dir)
    result = search.find_calls(
        log, expand_alias(log, (text or "").strip()), call_filter, time_window, limit=limit, anywhere=anywhere
    )
    log_options = format_current_options(bootstrap_servers, prefix)
    print_summaries(result.summaries, log_options, as_json=as_json)
    if result.partial_matches and call_filter == OutcomeFilter():
        notify(
            f"{result.partial_matches:,} more with the text inside a longer word or number: --anywhere includes them"
        )
    elif result.partial_matches:
        notify("the text is also inside longer words or numbers: --anywhere includes the calls that pass the filters")
    if result.has_only_partial_matches:
        scope = _describe_scope(time_window)
        notify(f"no call{scope} has the text as a whole word: these have it inside a longer word or number")
    if result.encrypted_calls:
        notify(f"the values of {result.encrypted_calls:,} calls are encrypted, and were not searched: set `keyring`")
    if result.total > len(result.summaries):
        notify(f"these are the newest {len(result.summaries):,} of {result.total:,} calls: --limit prints more")
    warn_of_rejected_successes(log, log_options, {summary.call_id for summary in result.summaries})
    if_empty = "no call matches" if text is None else f"no call matches {text!r:.300}"
    hint = ". Try fewer filters" if has_filter else ". Try a shorter text, or replace it with --since 1h"
    if cause is not None:
        hint = ". --cause takes a key such as no-undo. In its place, --outcome needs-a-person prints each call's cause"
    _report_totals(log, time_window, result.summaries, if_empty, hint)


def conversation(
    name: Annotated[str, typer.Argument(metavar="ID", help="The conversation, thread or run. `audit find` prints it.")],
    since: Since = None,
    until: Until = None,
    as_json: AsJson = False,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """List a conversation's calls in order, with their outcomes.

    Includes nested calls and expired calls. A keyed call is listed in every conversation that requested it.

    Exits with 1 if the conversation has no calls.
    """
    time_window = parse_time_range(since, until)
    log = _log_options.open_log(bootstrap_servers, prefix, from_dir)
    summaries = read_successors(log, read_conversation(log, name, time_window))
    log_options = format_current_options(bootstrap_servers, prefix)
    print_summaries(summaries, log_options, as_json=as_json, show_conversation=False)
    warn_of_rejected_successes(log, log_options, {summary.call_id for summary in summaries})
    _report_totals(log, time_window, summaries, f"there is no call of the conversation {name!r:.300}", _FIND_HINT)


def _describe_scope(time_window: TimeRange) -> str:
    return "" if time_window == ALL_TIME else " in this range"


def _report_totals(log: LogSource, time_window: TimeRange, summaries: list[Story], if_empty: str, hint: str) -> None:
    if missing_data := describe_missing_data(log, log.partitions, time_window):
        notify(f"only a part of the log was searched: {'; '.join(missing_data)}")
    if not summaries:
        raise tag_not_found("call", EpochfenceError(f"{if_empty}{_describe_scope(time_window)}{hint}"))
    notify(format_state_counts(Counter(summary.state for summary in summaries)))
    if retried_count := sum(summary.successor is not None for summary in summaries):
        notify(f"a later equal call succeeded for {retried_count:,} of them")
