"""`epochfence audit find` and `audit conversation`: search for calls by text or by conversation id.

Both print one summary (`Story`) per call on standard output, and totals and warnings on standard error.
"""

from collections import Counter
from typing import Annotated

import typer

from epochfence.audit import search
from epochfence.audit.archive import Archive, describe_missing_data
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.stories import read_conversation
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.call_view.states import parse_state
from epochfence.cli import _log_options
from epochfence.cli._audit_rejected import warn_of_rejected_successes
from epochfence.cli._log_options import FromDir, Since, Until, log_options, time_range
from epochfence.cli._options import BootstrapServers, OutcomeOption, Prefix, ToolOption
from epochfence.cli._print_stories import print_stories
from epochfence.cli._streams import notify
from epochfence.errors import EpochfenceError, UsageError
from epochfence.stories import Story
from epochfence.stories.sentences import counted

_FIND_INSTEAD = ". `epochfence audit find` takes any text, and prints the conversation of each call"
AsJson = Annotated[bool, typer.Option("--json", help="Print each call as one line of JSON, with arguments and answer.")]


def register(audit: typer.Typer) -> None:
    """Add the subcommands to `audit`."""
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
        bool,
        typer.Option("--unanswered", help="Only calls that got no result and that no operator has closed."),
    ] = False,
    anywhere: Annotated[bool, typer.Option("--anywhere", help="Also find TEXT inside longer words.")] = False,
    limit: Annotated[
        int, typer.Option(min=1, max=100_000, metavar="N", help="Print the newest N calls.")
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
) -> None:
    """Search for calls and show their outcomes.

    The search is case-insensitive, and covers ids, labels, arguments, results and errors, including those of expired
    calls. Whole-word matches take precedence, so 4711 then does not find 14711. `order 4711` also matches `"order":
    4711`. A `this_call().uuid` finds its call, with or without dashes. Without TEXT, only the options filter.

    Exits with 1 if nothing matches.
    """
    wanted = OutcomeFilter(tool, None if outcome is None else parse_state(outcome), unanswered, finished, unresolved)
    within = time_range(since, until)
    if text is not None and not text.strip():
        raise UsageError("TEXT is empty")
    if text is None and wanted == OutcomeFilter() and within == ALL_TIME:
        raise UsageError(
            "give a text, or choose calls by --tool, --outcome, --unresolved, --unanswered, --finished, "
            "--since or --until"
        )
    archive = _log_options.open_archive(bootstrap_servers, prefix, from_dir)
    result = search.find_calls(archive, (text or "").strip(), wanted, within, limit=limit, anywhere=anywhere)
    print_stories(result.summaries, log_options(bootstrap_servers, prefix), as_json=as_json)
    if result.partial_matches:
        notify(
            f"{result.partial_matches:,} more with the text inside a longer word or number: --anywhere includes them"
        )
    if result.total > len(result.summaries):
        notify(f"these are the newest {len(result.summaries):,} of {result.total:,} calls: --limit prints more")
    call_ids = {story.call_id for story in result.summaries}
    warn_of_rejected_successes(archive, log_options(bootstrap_servers, prefix), call_ids)
    _end(archive, within, result.summaries, "no call fits")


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

    Includes inner calls and expired calls. A keyed call is listed in every conversation that requested it.

    Exits with 1 if the conversation has no calls.
    """
    within = time_range(since, until)
    archive = _log_options.open_archive(bootstrap_servers, prefix, from_dir)
    stories = read_conversation(archive, name, within)
    print_stories(stories, log_options(bootstrap_servers, prefix), as_json=as_json, conversation=False)
    warn_of_rejected_successes(archive, log_options(bootstrap_servers, prefix), {story.call_id for story in stories})
    _end(archive, within, stories, f"there is no call of the conversation {name!r:.300}", _FIND_INSTEAD)


def _end(archive: Archive, within: TimeRange, stories: list[Story], nothing: str, hint: str = "") -> None:
    """Warn if part of the log is missing, then count the calls by state. Raises EpochfenceError if there are none."""
    lacks = describe_missing_data(archive, archive.partitions, within)
    if lacks:
        notify(f"only a part of the log was searched: {'; '.join(lacks)}")
    if not stories:
        raise EpochfenceError((nothing if within == ALL_TIME else f"{nothing} in this range") + hint)
    notify(counted(Counter(story.state for story in stories)))
