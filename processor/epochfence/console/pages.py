"""The console's pages, from the audit's templates. Each function gets the query of its request."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from epochfence.audit.archive import Archive
from epochfence.audit.outcome_counts import Group, Wanted
from epochfence.audit.render import timeline
from epochfence.audit.render.decision_sentences import advice
from epochfence.audit.render.pages import make_page
from epochfence.audit.render.report_charts import outcome_charts
from epochfence.audit.search import find
from epochfence.audit.stories import read_conversation
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, parse_time_ms
from epochfence.audit.timeline import read_timeline
from epochfence.call_view.states import state_named
from epochfence.console.first_page import LogFollower
from epochfence.errors import EpochfenceError, UsageError
from epochfence.stories import State, Story
from epochfence.stories.sentences import counted, reason_of
from epochfence.system.clock import wall_clock_ms

Query = Mapping[str, str]

_FIRST_PAGE_STORIES = 5
_MOST_STORIES = 500


class NotFoundError(EpochfenceError):
    """The log has no such call or conversation."""


class Pages:
    """The pages of one log. `log_options` go into their commands."""

    def __init__(self, live: LogFollower, log_options: str) -> None:
        self._live = live
        self._log_options = log_options

    def first(self, query: Query) -> str:
        """The first page: the calls that need an operator, then the counts."""
        view = self._live.view()
        self._set_log_options(view.waiting[:_FIRST_PAGE_STORIES])
        tools = Counter[str | None](story.tool for story in view.waiting if not story.is_only_flagged)
        without_undo = {story.tool for story in view.waiting if not story.has_undo}
        charts = []
        if view.counts is not None:
            charts = list(outcome_charts(view.counts.over_time, view.counts.width_ms))
        return make_page(
            "console",
            served=True,
            view=view,
            most_stories=_FIRST_PAGE_STORIES,
            waiting_groups=_groups(view.waiting),
            steps=advice(tools, without_undo, self._log_options),
            window_ms=self._live.window_ms,
            since_ms=_whole_minute(wall_clock_ms() - self._live.window_ms),
            charts=charts,
        )

    def waiting(self, query: Query) -> str:
        """All calls that need an operator."""
        return self._list("Calls that need a person", self._live.view().waiting)

    def find(self, archive: Archive, query: Query) -> str:
        """The result of the search box, as `epochfence audit find` prints it."""
        text, outcome, since = (query.get(name, "").strip() for name in ("text", "outcome", "since"))
        tool = query.get("tool", "").strip() or None
        state = state_named(outcome) if outcome else None
        wanted = Wanted(tool, state, bool(query.get("unanswered")), bool(query.get("finished")))
        if since:
            within = TimeRange(parse_time_ms(since))
        else:
            within = ALL_TIME
        if not text and wanted == Wanted() and not since:
            raise UsageError("give a text, or choose calls by tool, outcome or time")
        result = find(archive, text, wanted, within, anywhere=bool(query.get("anywhere")))
        notes = []
        if result.calls > len(result.stories):
            notes.append(f"These are the newest {len(result.stories):,} of {result.calls:,} calls.")
        return self._list(
            f"Calls with {text}" if text else "Calls",
            result.stories,
            notes,
            asked=query,
            is_search=True,
            within_words=result.within_words,
        )

    def conversation(self, archive: Archive, query: Query) -> str:
        """The calls of one conversation. Raises NotFoundError."""
        name = query.get("id", "")
        stories = read_conversation(archive, name, ALL_TIME)
        if not stories:
            raise NotFoundError(f"there is no call of the conversation {name!r:.300}")
        return self._list(f"Conversation {name}", stories, is_conversation=True)

    def call(self, archive: Archive, query: Query) -> str:
        """The timeline of one call. Raises NotFoundError."""
        call_id = query.get("id", "")
        history = read_timeline(archive, call_id)
        if history is None:
            raise NotFoundError(f"there is no decision about call {call_id!r:.300}")
        return timeline.page(history.shown(self._log_options), served=True)

    def message(self, text: str, query: Query, *, is_search: bool) -> str:
        """A page that says why there is no result."""
        return self._page(text[:1].upper() + text[1:], [], [], asked=query, is_search=is_search)

    def _list(self, heading: str, stories: Sequence[Story], notes: Sequence[str] = (), **values: Any) -> str:
        """A page with these stories and their count by state. A long list is cut."""
        notes = [*notes, f"{counted(Counter(story.state for story in stories))}."]
        if len(stories) > _MOST_STORIES:
            notes.append(f"The page shows the first {_MOST_STORIES}. `epochfence audit` prints all.")
        shown = stories[:_MOST_STORIES]
        self._set_log_options(shown)
        return self._page(heading, shown, notes, **values)

    def _page(self, heading: str, stories: Sequence[Story], notes: Sequence[str], **values: Any) -> str:
        values = {"is_search": False, "is_conversation": False, "within_words": 0} | values
        return make_page("calls", served=True, heading=heading, stories=stories, notes=notes, **values)

    def _set_log_options(self, stories: Sequence[Story]) -> None:
        """Let the commands of these stories name the console's log."""
        for story in stories:
            story.log_options = self._log_options


def _groups(waiting: Sequence[Story]) -> list[Group]:
    """The calls that need an operator, by tool and reason. The largest group comes first."""
    examples: dict[tuple[str, str], list[str]] = {}
    for story in waiting:
        examples.setdefault((story.tool, reason_of(story)), []).append(story.call_id)
    groups = (Group(tool, State.NEEDS_A_PERSON, why, len(ids), ids[0]) for (tool, why), ids in examples.items())
    return sorted(groups, key=lambda group: -group.calls)


def _whole_minute(time_ms: int) -> int:
    """A time without its seconds, so that the page stays the same while nothing happens. Before 2001 it is 0."""
    if time_ms >= 10**12:
        return time_ms - time_ms % 60_000
    return 0
