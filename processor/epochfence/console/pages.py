"""Render the console's HTML pages with the audit templates.

The dashboard and the list of escalated calls (those that need an operator) come from the `LogFollower`'s memory. The
other pages read the log through an `Archive`. A `Story` is a call's summary.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from epochfence.audit.archive import Archive
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.render import timeline
from epochfence.audit.render.pages import render_page
from epochfence.audit.search import find_calls
from epochfence.audit.stories import read_conversation
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, parse_time_ms
from epochfence.audit.timeline import read_timeline
from epochfence.call_view.states import parse_state
from epochfence.console.charts import time_charts
from epochfence.console.first_page import LogFollower
from epochfence.console.paging import PAGE_SIZE, Page, page_number
from epochfence.errors import EpochfenceError, UsageError
from epochfence.stories import Story
from epochfence.stories.causes import has_cause
from epochfence.stories.commands import Advice, cause_command
from epochfence.stories.sentences import counted
from epochfence.system.clock import wall_clock_ms

Query = Mapping[str, str]

_FIRST_PAGE_LINES = 10
_MAX_WHOLE_STORIES = 20
_MAX_FOUND = 1_000
"""Capped because each results page has to load the summaries of all earlier pages."""
_LIST_DEFAULTS: dict[str, Any] = {
    "is_search": False,
    "is_conversation": False,
    "within_words": 0,
    "steps": (),
    "page": None,
    "now_ms": None,
}


class NotFoundError(EpochfenceError):
    """The log has no such call or conversation."""


class Pages:
    """Renders one log's pages. `log_options` holds the CLI options that select the log in suggested commands."""

    def __init__(self, live: LogFollower, log_options: str) -> None:
        self._live = live
        self._log_options = log_options

    def first(self, query: Query) -> str:
        view = self._live.view()
        now_ms = wall_clock_ms()
        since_ms = now_ms - self._live.window_ms
        charts = []
        if view.counts is not None:
            charts = time_charts(view.counts.over_time, view.counts.width_ms, since_ms, now_ms)
        return render_page(
            "console",
            served=True,
            view=view,
            most_lines=_FIRST_PAGE_LINES,
            group_command=partial(cause_command, log_options=self._log_options),
            now_ms=now_ms,
            window_ms=self._live.window_ms,
            since_ms=_whole_minute(since_ms),
            charts=charts,
        )

    def waiting(self, query: Query) -> str:
        """List the escalated calls, longest wait first, optionally filtered by `tool` and `cause`."""
        view = self._live.view()
        tool, cause = query.get("tool"), query.get("cause")
        stories = [
            story for story in view.waiting if tool in (None, story.tool) and (cause is None or has_cause(story, cause))
        ]
        page = Page.nearest(page_number(query), len(stories))
        notes = ["The longest wait comes first." if stories else "There are none."]
        if view.trouble:
            notes.append(f"{view.trouble}. This page may be out of date.")
        steps = []
        if stories and tool is not None and cause is not None:
            steps = [Advice("The dry run for these calls", cause_command(tool, cause, self._log_options))]
        heading = ": ".join(filter(None, ("Calls that need a person", tool, cause)))
        return self._page(
            heading, stories[page.rows], notes, page=page, query=query, steps=steps, now_ms=wall_clock_ms()
        )

    def find(self, archive: Archive, query: Query) -> str:
        """Run the same search as `epochfence audit find`."""
        text, outcome, since = (query.get(name, "").strip() for name in ("text", "outcome", "since"))
        tool = query.get("tool", "").strip() or None
        state = parse_state(outcome) if outcome else None
        wanted = OutcomeFilter(tool, state, bool(query.get("unanswered")), bool(query.get("finished")))
        within = TimeRange(parse_time_ms(since)) if since else ALL_TIME
        if not text and wanted == OutcomeFilter() and not since:
            raise UsageError("give a text, or choose calls by tool, outcome or time")
        most = min(page_number(query) * PAGE_SIZE, _MAX_FOUND)
        result = find_calls(archive, text, wanted, within, limit=most, anywhere=bool(query.get("anywhere")))
        heading = f"Calls with {text}" if text else "Calls"
        values = {"asked": query, "is_search": True, "within_words": result.partial_matches}
        if result.total <= PAGE_SIZE:
            return self._list(heading, result.summaries, query, **values)
        page = Page.nearest(page_number(query), min(result.total, _MAX_FOUND))
        notes = ["The newest call comes first."]
        if result.total > page.total:
            notes.append(f"These are the newest {page.total:,} of {result.total:,} calls. `audit find` can print more.")
        return self._page(heading, result.summaries[::-1][page.rows], notes, page=page, query=query, **values)

    def conversation(self, archive: Archive, query: Query) -> str:
        name = query.get("id", "")
        stories = read_conversation(archive, name, ALL_TIME)
        if not stories:
            raise NotFoundError(f"there is no call of the conversation {name!r:.300}")
        return self._list(f"Conversation {name}", stories, query, is_conversation=True)

    def call(self, archive: Archive, query: Query) -> str:
        call_id = query.get("id", "")
        history = read_timeline(archive, call_id)
        if history is None:
            raise NotFoundError(f"there is no decision about call {call_id!r:.300}")
        return timeline.page(history.shown(self._log_options), served=True)

    def message(self, text: str, query: Query, *, is_search: bool) -> str:
        return self._page(text[:1].upper() + text[1:], [], [], asked=query, is_search=is_search)

    def _list(self, heading: str, stories: Sequence[Story], query: Query, **values: Any) -> str:
        """Render calls with their counts by state: in full if there are few, else as paginated rows."""
        notes = [f"{counted(Counter(story.state for story in stories))}."]
        if len(stories) > _MAX_WHOLE_STORIES:
            page = Page.nearest(page_number(query), len(stories))
            return self._page(heading, stories[page.rows], notes, page=page, query=query, **values)
        for story in stories:
            story.log_options = self._log_options
        return self._page(heading, stories, notes, **values)

    def _page(self, heading: str, stories: Sequence[Story], notes: Sequence[str], **values: Any) -> str:
        values = _LIST_DEFAULTS | values
        return render_page("calls", served=True, heading=heading, stories=stories, notes=notes, **values)


def _whole_minute(time_ms: int) -> int:
    """Drop the seconds, so that an idle page does not change on refresh. Times before September 2001 become 0."""
    if time_ms >= 10**12:
        return time_ms - time_ms % 60_000
    return 0
