"""Render the console's HTML pages with the audit templates.

The dashboard and the lists of escalated and overdue calls come from the `LogFollower`, and so do searches and
conversations, as far as its index reaches. Everything else reads the log through a `LogSource`.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from epochfence.audit.archive import LogSource
from epochfence.audit.console import queries
from epochfence.audit.console.charts import build_time_charts
from epochfence.audit.console.dashboard import LogFollower
from epochfence.audit.console.filters import Happening, PageFilter, Query, build_address, parse_filter
from epochfence.audit.console.groups import count_tenants, group_escalated, group_overdue
from epochfence.audit.console.paging import select_page, sort_key, without_position
from epochfence.audit.console.recent_calls import RecentCalls
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.render import timeline
from epochfence.audit.render.pages import render_page
from epochfence.audit.render.sections import OVERDUE_ADVICE
from epochfence.audit.search import find_calls, require_known_tool
from epochfence.audit.successors import read_successors
from epochfence.audit.summaries import read_conversation
from epochfence.audit.time_ranges import TimeRange, format_timestamp
from epochfence.audit.timeline import Timeline, read_timeline, read_timelines
from epochfence.errors import EpochfenceError, UsageError
from epochfence.stories.causes import has_cause
from epochfence.stories.commands import SuggestedCommand, format_resolve_by_cause
from epochfence.stories.sentences import format_state_counts, matches_tool_name
from epochfence.stories.story import CallSummary
from epochfence.system.clock import wall_clock_ms
from epochfence.text.formatting import pluralize
from epochfence.wire.routing import partition_for_key

_DASHBOARD_MAX_CALLS = 5
_DASHBOARD_PARAMETERS = ("tool", "tenant", "since", "until")
_MAX_EXPANDED_CALLS = 20
_MAX_SCANNED_RESULTS = 1_000
"""A scan of the log reads the summaries of all its results for each page."""
_LIST_DEFAULTS: dict[str, Any] = {
    "is_search": False,
    "is_conversation": False,
    "is_expanded": False,
    "summaries": (),
    "notes": (),
    "advice": "",
    "links": {},
    "commands": (),
    "tenants": Counter(),
    "page": None,
    "now_ms": None,
}


class NotFoundError(EpochfenceError):
    """The log has no such call or conversation."""


class PageRenderer:
    """Renders one log's pages. `log_options` holds the CLI options that select the log in suggested commands."""

    def __init__(self, follower: LogFollower, log_options: str) -> None:
        self._follower = follower
        self._log_options = log_options

    def render_dashboard(self, query: Query) -> str:
        """The heading is always about the whole log. The rest can be narrowed to a tool, a tenant and a time."""
        query = {name: query[name] for name in _DASHBOARD_PARAMETERS if query.get(name, "").strip()}
        page_filter = parse_filter(query)
        now_ms = wall_clock_ms()
        # Without the seconds, so that an idle page does not change on refresh.
        window_start_ms = max(0, now_ms - self._follower.window_ms) // 60_000 * 60_000
        since_ms = max(page_filter.since_ms or 0, window_start_ms)
        overview = self._follower.count_calls(tuple(query.items()), page_filter._replace(since_ms=since_ms))
        charts = []
        if overview is not None:
            until_ms = min(now_ms, (page_filter.until_ms or now_ms) - 1)
            charts = build_time_charts(overview.over_time, overview.happenings, overview.width_ms, since_ms, until_ms)
        work = self._follower.work
        escalated = self._follower.with_successors(_select(work.escalated, page_filter))
        return self._render_page(
            "console",
            query,
            work=work,
            is_stale=self._follower.is_stale,
            escalated=escalated,
            groups=work.groups if len(escalated) == len(work.escalated) else group_escalated(escalated),
            overdue_groups=group_overdue(_select(work.overdue, page_filter)),
            overview=overview,
            charts=charts,
            max_calls=_DASHBOARD_MAX_CALLS,
            group_command=partial(format_resolve_by_cause, log_options=self._log_options, tenant=page_filter.tenant),
            overdue_advice=OVERDUE_ADVICE,
            count_tenants=count_tenants,
            log_options=self._log_options,
            now_ms=now_ms,
            window_ms=self._follower.window_ms,
            since_ms=since_ms,
            until_ms=page_filter.until_ms,
            is_range_cut=page_filter.since_ms is not None and page_filter.since_ms < window_start_ms,
        )

    def render_escalated(self, query: Query) -> str:
        """List the escalated calls, optionally filtered by `tool`, `tenant` and `cause`."""
        page_filter, cause = parse_filter(query), query.get("cause")
        escalated = self._follower.work.escalated
        calls = [call for call in _select(escalated, page_filter) if not cause or has_cause(call, cause)]
        commands = []
        for tool in sorted({call.tool for call in calls}) if cause else ():  # a short name may stand for several
            dry_run = format_resolve_by_cause(tool, cause or "", self._log_options, page_filter.tenant)
            commands.append(SuggestedCommand(f"The dry run for the calls of {tool}", dry_run))
        return self._render_waiting("waiting", "Calls that need a person", calls, escalated, query, commands=commands)

    def render_overdue(self, query: Query) -> str:
        overdue = self._follower.work.overdue
        calls = _select(overdue, parse_filter(query))
        return self._render_waiting("overdue", "Overdue calls", calls, overdue, query, advice=OVERDUE_ADVICE)

    def _render_waiting(
        self, path: str, title: str, calls: list[CallSummary], of_all: list[CallSummary], query: Query, **context: Any
    ) -> str:
        calls = sorted(calls, key=sort_key)
        page = select_page(path, query, list(map(sort_key, calls)))
        narrowed_to = [query[name] for name in ("tool", "tenant", "cause") if query.get(name)]
        none_found = "None matches this filter." if narrowed_to else "There are none."
        return self._render_list(
            ": ".join((title, *narrowed_to)),
            query,
            path=path,
            summaries=self._follower.with_successors(calls[page.rows]),
            notes=["The oldest call comes first." if calls else none_found],
            links={f"All {len(of_all):,}, without the filter": path} if len(calls) < len(of_all) else {},
            tenants=count_tenants(calls),
            page=page,
            now_ms=wall_clock_ms(),
            **context,
        )

    def render_search(self, open_log: Callable[[], LogSource], query: Query) -> str:
        """Search the index of recent calls. Scan the log if the range begins earlier, or if only that can help."""
        page_filter = parse_filter(query)
        if page_filter == PageFilter():
            raise UsageError("enter a search text, or filter by tool, tenant, outcome or time")
        index = self._follower.index
        needs_index = page_filter.happening is not Happening.ACTIVE or page_filter.not_done or page_filter.problem
        if index is None and needs_index:
            raise EpochfenceError("the console is still reading the log: try again in a moment")
        if index is None:
            return self._render_scan(open_log(), page_filter, query, "The console is still reading the log.")
        is_bounded = page_filter.since_ms is not None
        lacks_calls = not index.has_whole_log and (page_filter.since_ms or 0) < index.since_ms
        if needs_index or not lacks_calls or not is_bounded:
            found = queries.search(index, page_filter)
            if found.keys or needs_index or not lacks_calls:
                return self._render_found(index, found, page_filter, query, lacks_calls=lacks_calls)
        return self._render_scan(open_log(), page_filter, query, "This search includes older calls.")

    def _render_found(
        self, index: RecentCalls, found: queries.Found, page_filter: PageFilter, query: Query, *, lacks_calls: bool
    ) -> str:
        if not found.keys and page_filter.tool is not None and index.has_whole_log:
            require_known_tool(page_filter.tool, queries.list_tools(index))
        notes, links = [], {}
        if lacks_calls:
            notes.append(_describe_reach(index))
            if page_filter.since_ms is None:
                links["Search the whole log"] = build_address("find", without_position(query), since=0)

        def read_summaries(keys: Sequence[str]) -> list[CallSummary]:
            return self._follower.with_successors(index.read_summaries(keys))

        return self._render_results(found, read_summaries, page_filter, query, notes, links)

    def _render_scan(self, log: LogSource, page_filter: PageFilter, query: Query, reason: str) -> str:
        """Run the same search as `epochfence audit find`."""
        call_filter = OutcomeFilter(
            page_filter.tool, page_filter.state, page_filter.unanswered, page_filter.finished, tenant=page_filter.tenant
        )
        within = TimeRange(page_filter.since_ms, page_filter.until_ms)
        result = find_calls(
            log, page_filter.text, call_filter, within, limit=_MAX_SCANNED_RESULTS, anywhere=page_filter.anywhere
        )
        by_key = {sort_key(call): call for call in result.summaries}
        notes = []
        if page_filter.text:
            notes.append(f"{reason} So it covers what calls have sent and returned, but not the console's own words.")
        if result.total > len(by_key):
            notes.append(f"These are the newest {len(by_key):,} of {result.total:,} calls. Set Until to see others.")
        found = _summarize_list(result.summaries)._replace(partial_matches=result.partial_matches)
        return self._render_results(found, lambda keys: [by_key[key] for key in keys], page_filter, query, notes, {})

    def _render_results(
        self,
        found: queries.Found,
        read_summaries: Callable[[Sequence[str]], list[CallSummary]],
        page_filter: PageFilter,
        query: Query,
        notes: list[str],
        links: dict[str, str],
    ) -> str:
        page = select_page("find", query, found.keys, newest_first=True)
        if found.by_state.total() > len(found.keys):
            notes.append(f"The newest {len(found.keys):,} are listed. Set Until to see others.")
        if found.partial_matches:
            text = f"{found.partial_matches:,} more with the text inside a longer word or number"
            links[text] = build_address("find", without_position(query), anywhere="on")
        if "overdue" in (page_filter.text or "").lower():  # it depends on the clock, so no index has that word
            links[pluralize(len(self._follower.work.overdue), "overdue call")] = "overdue"
        if scope := {name: query[name] for name in _DASHBOARD_PARAMETERS if query.get(name)}:
            links["Show this tool, tenant and time in the charts"] = build_address("./", scope)
        return self._render_list(
            _describe_search(page_filter),
            query,
            path="find",
            summaries=read_summaries(found.keys[page.rows]),
            notes=[_describe_found(found, "newest"), *notes],
            links=links,
            tenants=found.by_tenant,
            page=page,
            is_search=True,
            is_expanded=page.total <= _MAX_EXPANDED_CALLS,
        )

    def render_conversation(self, open_log: Callable[[], LogSource], query: Query) -> str:
        conversation_id = query.get("id", "")
        index = self._follower.index
        calls, notes, links = [], [], {}
        if index is not None and "since" not in query:
            calls = self._follower.with_successors(
                index.read_summaries(queries.list_conversation(index, conversation_id))
            )
            if calls and not index.has_whole_log:
                notes.append(_describe_reach(index))
                links["Search the whole log"] = build_address("conversation", without_position(query), since=0)
        if not calls:
            log = open_log()
            calls = read_successors(
                log, read_conversation(log, conversation_id, TimeRange(parse_filter(query).since_ms))
            )
        calls.sort(key=sort_key)
        if not calls:
            raise NotFoundError(f"no calls found for conversation {conversation_id!r:.300}")
        page = select_page("conversation", query, list(map(sort_key, calls)))
        return self._render_list(
            f"Conversation {conversation_id}",
            query,
            summaries=calls[page.rows],
            notes=[_describe_found(_summarize_list(calls), "oldest"), *notes],
            links=links,
            page=page,
            is_conversation=True,
            is_expanded=page.total <= _MAX_EXPANDED_CALLS,
        )

    def render_call(self, open_log: Callable[[], LogSource], query: Query) -> str:
        call_id = query.get("id", "")
        history = self._read_timeline(open_log(), call_id)
        if history is None:
            raise NotFoundError(f"no call found with the id {call_id!r:.300}")
        if history.story is not None:
            history = replace(history, story=self._to_shown([history.story])[0])
        return timeline.page(history, served=True, warnings=self._follower.list_warnings())

    def _read_timeline(self, log: LogSource, call_id: str) -> Timeline | None:
        """If the index has the call's current summary, the log need not be scanned for its rollback and successor."""
        index = self._follower.index
        indexed = None if index is None else index.read_call(call_id)
        if indexed is not None:
            partition = partition_for_key(call_id.encode(), log.facts.partition_count)
            history = read_timelines(log, partition, [call_id], rollbacks=False).get(call_id)
            if history is not None and history.story is not None and history.story.seq <= indexed.seq:
                return replace(history, story=self._follower.with_successors([indexed])[0])
        return read_timeline(log, call_id)

    def render_error(self, text: str, query: Query, *, is_search: bool) -> str:
        return self._render_list(text[:1].upper() + text[1:], query, is_search=is_search)

    def _to_shown(self, summaries: Sequence[CallSummary]) -> list[CallSummary]:
        """Return copies that say whether the call is overdue, and whose suggested commands name the log."""
        due_times_ms = {(call.call_id, call.incarnation): call.due_at_ms for call in self._follower.work.overdue}
        return [
            replace(call, log_options=self._log_options, due_at_ms=due_times_ms.get((call.call_id, call.incarnation)))
            for call in summaries
        ]

    def _render_list(self, heading: str, query: Query, **context: Any) -> str:
        context = _LIST_DEFAULTS | context
        context["summaries"] = self._to_shown(context["summaries"])
        return self._render_page("calls", query, heading=heading, **context)

    def _render_page(self, name: str, query: Query, **context: Any) -> str:
        return render_page(
            name,
            served=True,  # adds the console's search box and links
            warnings=self._follower.list_warnings(),
            form_values=without_position(query),
            address=build_address,
            **context,
        )


def _select(calls: Sequence[CallSummary], page_filter: PageFilter) -> list[CallSummary]:
    tool, tenant = page_filter.tool, page_filter.tenant
    return [
        call for call in calls if (tool is None or matches_tool_name(call.tool, tool)) and tenant in (None, call.tenant)
    ]


def _summarize_list(calls: Sequence[CallSummary]) -> queries.Found:
    times_ms = [call.began_ms for call in calls] or [0]
    keys = sorted(map(sort_key, calls), reverse=True)
    by_state = Counter(call.state for call in calls)
    return queries.Found(keys, by_state, count_tenants(calls), min(times_ms), max(times_ms), partial_matches=0)


def _describe_reach(index: RecentCalls) -> str:
    return f"Only calls that were active since {format_timestamp(index.since_ms)} were searched."


def _describe_found(found: queries.Found, first: str) -> str:
    counts = f"{format_state_counts(found.by_state)}."
    if len(found.keys) < 2:
        return counts
    times = f"They began from {format_timestamp(found.first_ms)} to {format_timestamp(found.last_ms)}."
    return f"{counts} {times} The {first} comes first."


def _describe_search(page_filter: PageFilter) -> str:
    """Say how the filter was understood, above all its times."""
    verbs = {
        Happening.BEGAN: "that began",
        Happening.UNDO_FAILED: "whose undo failed",
        Happening.ESCALATED: "escalated",
    }
    parts = (
        "Calls",
        page_filter.text and f"with {page_filter.text}",
        page_filter.problem and f"with the problem “{page_filter.problem}”",
        verbs.get(page_filter.happening),
        page_filter.since_ms and f"since {format_timestamp(page_filter.since_ms)}",
        page_filter.until_ms and f"until {format_timestamp(page_filter.until_ms)}",
    )
    return " ".join(str(part).replace(".000 UTC", " UTC") for part in parts if part)
