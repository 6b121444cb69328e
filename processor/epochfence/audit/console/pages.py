"""Render the console's HTML pages with the audit templates.

The dashboard and the list of escalated calls (those that need an operator) come from the `LogFollower`'s memory. The
other pages read the log through a `LogSource`.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from math import ceil
from typing import Any, NamedTuple

from epochfence.audit.archive import LogSource
from epochfence.audit.console.charts import build_time_charts
from epochfence.audit.console.dashboard import LogFollower
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.render import timeline
from epochfence.audit.render.pages import render_page
from epochfence.audit.search import find_calls
from epochfence.audit.successors import read_successors
from epochfence.audit.summaries import read_conversation
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, parse_time_ms
from epochfence.audit.timeline import read_timeline
from epochfence.errors import EpochfenceError, UsageError
from epochfence.stories.causes import has_cause
from epochfence.stories.commands import SuggestedCommand, format_resolve_by_cause
from epochfence.stories.sentences import format_state_counts
from epochfence.stories.states import parse_state
from epochfence.stories.story import CallSummary
from epochfence.system.clock import wall_clock_ms

Query = Mapping[str, str]

PAGE_SIZE = 50
_DASHBOARD_MAX_CALLS = 10
_MAX_EXPANDED_CALLS = 20
_MAX_SEARCH_RESULTS = 1_000
"""Capped because each results page has to load the summaries of all earlier pages."""
_LIST_DEFAULTS: dict[str, Any] = {
    "is_search": False,
    "is_conversation": False,
    "partial_matches": 0,
    "commands": (),
    "page": None,
    "now_ms": None,
}


class Page(NamedTuple):
    """A page of a list of `total` calls, numbered from 1."""

    number: int
    total: int

    @classmethod
    def nearest(cls, number: int, total: int) -> "Page":
        """Clamp `number` to the last page, because the list shrinks as its calls are resolved."""
        return cls(min(number, cls(number, total).last_number), total)

    @property
    def last_number(self) -> int:
        return max(1, ceil(self.total / PAGE_SIZE))

    @property
    def rows(self) -> slice:
        return slice((self.number - 1) * PAGE_SIZE, min(self.number * PAGE_SIZE, self.total))


def _parse_page_number(query: Mapping[str, str]) -> int:
    text = query.get("page", "1")
    if not re.fullmatch("[1-9][0-9]{0,5}", text):
        raise UsageError(f"invalid page {text!r:.40}: use a number from 1 to 999999")
    return int(text)


class NotFoundError(EpochfenceError):
    """The log has no such call or conversation."""


class PageRenderer:
    """Renders one log's pages. `log_options` holds the CLI options that select the log in suggested commands."""

    def __init__(self, follower: LogFollower, log_options: str) -> None:
        self._follower = follower
        self._log_options = log_options

    def render_dashboard(self, query: Query) -> str:
        snapshot = self._follower.get_snapshot()
        now_ms = wall_clock_ms()
        since_ms = now_ms - self._follower.window_ms
        charts = []
        if snapshot.counts is not None:
            charts = build_time_charts(snapshot.counts.over_time, snapshot.counts.width_ms, since_ms, now_ms)
        return render_page(
            "console",
            served=True,  # adds the console's search box and links
            snapshot=snapshot,
            max_calls=_DASHBOARD_MAX_CALLS,
            group_command=partial(format_resolve_by_cause, log_options=self._log_options),
            now_ms=now_ms,
            window_ms=self._follower.window_ms,
            since_ms=_floor_to_minute(since_ms),
            charts=charts,
        )

    def render_escalated(self, query: Query) -> str:
        """List the escalated calls, longest wait first, optionally filtered by `tool` and `cause`."""
        snapshot = self._follower.get_snapshot()
        tool, cause = query.get("tool"), query.get("cause")
        summaries = [
            summary
            for summary in snapshot.escalated
            if tool in (None, summary.tool) and (cause is None or has_cause(summary, cause))
        ]
        page = Page.nearest(_parse_page_number(query), len(summaries))
        notes = ["The longest wait comes first." if summaries else "There are none."]
        if snapshot.stale_reason:
            notes.append(f"{snapshot.stale_reason}. This page may be out of date.")
        commands = []
        if summaries and tool is not None and cause is not None:
            dry_run = format_resolve_by_cause(tool, cause, self._log_options)
            commands = [SuggestedCommand("The dry run for these calls", dry_run)]
        heading = ": ".join(filter(None, ("Calls that need a person", tool, cause)))
        rows = summaries[page.rows]
        return self._render(heading, rows, notes, page=page, query=query, commands=commands, now_ms=wall_clock_ms())

    def render_search(self, log: LogSource, query: Query) -> str:
        """Run the same search as `epochfence audit find`."""
        text, outcome, since = (query.get(name, "").strip() for name in ("text", "outcome", "since"))
        tool = query.get("tool", "").strip() or None
        state = parse_state(outcome) if outcome else None
        call_filter = OutcomeFilter(
            tool, state, outcome_unknown=bool(query.get("unanswered")), recovered=bool(query.get("finished"))
        )
        time_range = TimeRange(parse_time_ms(since)) if since else ALL_TIME
        if not text and call_filter == OutcomeFilter() and not since:
            raise UsageError("enter a search text, or filter by tool, outcome or time")
        limit = min(_parse_page_number(query) * PAGE_SIZE, _MAX_SEARCH_RESULTS)
        result = find_calls(log, text, call_filter, time_range, limit=limit, anywhere=bool(query.get("anywhere")))
        heading = f"Calls with {text}" if text else "Calls"
        context = {"form_values": query, "is_search": True, "partial_matches": result.partial_matches}
        if result.total <= PAGE_SIZE:
            return self._render_call_list(heading, result.summaries, query, **context)
        page = Page.nearest(_parse_page_number(query), min(result.total, _MAX_SEARCH_RESULTS))
        notes = ["The newest call comes first."]
        if result.total > page.total:
            notes.append(f"These are the newest {page.total:,} of {result.total:,} calls. `audit find` can print more.")
        return self._render(heading, result.summaries[::-1][page.rows], notes, page=page, query=query, **context)

    def render_conversation(self, log: LogSource, query: Query) -> str:
        conversation_id = query.get("id", "")
        summaries = read_successors(log, read_conversation(log, conversation_id, ALL_TIME))
        if not summaries:
            raise NotFoundError(f"no calls found for conversation {conversation_id!r:.300}")
        return self._render_call_list(f"Conversation {conversation_id}", summaries, query, is_conversation=True)

    def render_call(self, log: LogSource, query: Query) -> str:
        call_id = query.get("id", "")
        history = read_timeline(log, call_id)
        if history is None:
            raise NotFoundError(f"no call found with the id {call_id!r:.300}")
        return timeline.page(history.shown(self._log_options), served=True)

    def render_error(self, text: str, query: Query, *, is_search: bool) -> str:
        return self._render(text[:1].upper() + text[1:], [], [], form_values=query, is_search=is_search)

    def _render_call_list(self, heading: str, summaries: Sequence[CallSummary], query: Query, **context: Any) -> str:
        notes = [f"{format_state_counts(Counter(summary.state for summary in summaries))}."]
        if len(summaries) > _MAX_EXPANDED_CALLS:
            page = Page.nearest(_parse_page_number(query), len(summaries))
            return self._render(heading, summaries[page.rows], notes, page=page, query=query, **context)
        # Only a short list is expanded to show suggested commands, which need these options.
        for summary in summaries:
            summary.log_options = self._log_options
        return self._render(heading, summaries, notes, **context)

    def _render(self, heading: str, summaries: Sequence[CallSummary], notes: Sequence[str], **context: Any) -> str:
        context = _LIST_DEFAULTS | context
        return render_page("calls", served=True, heading=heading, summaries=summaries, notes=notes, **context)


def _floor_to_minute(time_ms: int) -> int:
    """Drop the seconds, so that an idle page does not change on refresh. A `since` must have 13 digits or be 0."""
    return time_ms - time_ms % 60_000 if time_ms >= 10**12 else 0
