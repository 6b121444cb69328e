"""Render the console's HTML pages with the audit templates.

The escalated and the overdue calls come from the `LogFollower`, and all counts and searches from its index. Only a
call's own page and an old conversation read the log.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from typing import Any

from epochfence.audit.archive import LogSource
from epochfence.audit.console import queries
from epochfence.audit.console.charts import build_time_charts
from epochfence.audit.console.dashboard import LogFollower
from epochfence.audit.console.filters import PageFilter, Query, build_address, parse_filter
from epochfence.audit.console.groups import (
    EscalatedGroup,
    count_tenants,
    format_dry_run,
    group_escalated,
    group_overdue,
    list_recovered_tenants,
)
from epochfence.audit.console.paging import select_page, sort_key, without_position
from epochfence.audit.console.recent_calls import RecentCalls
from epochfence.audit.console.steps import list_steps
from epochfence.audit.render import timeline
from epochfence.audit.render.pages import render_page
from epochfence.audit.render.sections import OVERDUE_ADVICE
from epochfence.audit.search import require_known_tool
from epochfence.audit.successors import read_successors
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, read_conversation
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, format_timestamp
from epochfence.audit.timeline import Timeline, read_timeline, read_timelines
from epochfence.errors import EpochfenceError, UsageError
from epochfence.stories import State
from epochfence.stories.commands import SuggestedCommand, format_command
from epochfence.stories.sentences import format_state_counts
from epochfence.stories.story import Story
from epochfence.system.clock import wall_clock_ms
from epochfence.text.formatting import pluralize
from epochfence.wire.routing import partition_for_key

_MAX_EXPANDED_CALLS = 20
_MAX_INDEX_WAIT_S = 3.0
"""After this time, a page says that the log is still being read, and reloads itself."""
_MAX_OFFERED_NAMES = 500
_ONLY_PARTIAL_MATCHES = "No searched call has the text as a whole word. These have it inside a longer word or number."


class NotFoundError(EpochfenceError):
    """The log has no such call or conversation."""


class PageRenderer:
    """Renders one log's pages. `log_options` holds the CLI options that select the log in suggested commands."""

    def __init__(self, follower: LogFollower, log_options: str, log_name: str = "") -> None:
        self._follower = follower
        self._log_options = log_options
        self._log_name = log_name

    def render_dashboard(self, query: Query) -> str:
        """The heading is always about the whole log. The rest shows the calls that the filter selects."""
        page_filter, follower, now_ms = self._parse_filter(query), self._follower, wall_clock_ms()
        index = follower.wait_for_index(page_filter.since_ms, 0 if page_filter.has_only_names else _MAX_INDEX_WAIT_S)
        overview = None if index is None else follower.count_calls(index, page_filter)
        charts, since_ms = [], page_filter.since_ms or 0
        if index is not None and overview is not None:
            since_ms = since_ms if index.has_whole_log else max(since_ms, index.since_ms)
            until_ms = now_ms if page_filter.until_ms is None else min(now_ms, page_filter.until_ms - 1)
            charts = build_time_charts(overview.began, overview.happenings, overview.width_ms, since_ms, until_ms)
        work = follower.work
        counts = None if overview is None else overview.counts
        escalated = follower.with_successors(_select(work.escalated, page_filter, counts))
        groups = group_escalated(escalated) if page_filter.parameters else work.groups
        if page_filter.cause is not None:  # a group's link and command must not widen a narrow key
            groups = [group._replace(key=max(group.key, page_filter.cause, key=len)) for group in groups]
        notes = self._list_hints(index, page_filter, counts)
        if counts is not None and counts.partial_matches:
            hidden = pluralize(counts.partial_matches, "call")
            notes.append(f"Left out: {hidden} with the text inside a longer word or number.")
        return self._render_page(
            "home",
            page_filter,
            path="./",
            work=work,
            is_stale=follower.is_stale,
            escalated=escalated,
            groups=groups,
            overdue_groups=group_overdue(_select(work.overdue, page_filter, counts)),
            overview=overview,
            charts=charts,
            since_ms=since_ms,
            has_whole_log=index is not None and index.has_whole_log,
            notes=notes,
            dry_run=partial(
                format_dry_run, page_filter=page_filter, escalated=work.escalated, log_options=self._log_options
            ),
            recovered_tenants=follower.index and partial(list_recovered_tenants, latest_ms=follower.index.latest_ms),
            overdue_advice=OVERDUE_ADVICE,
            count_tenants=count_tenants,
            log_options=self._log_options,
        )

    def render_escalated(self, query: Query) -> str:
        return self._render_waiting("waiting", "Calls that need a person", self._follower.work.escalated, query)

    def render_overdue(self, query: Query) -> str:
        return self._render_waiting("overdue", "Overdue calls", self._follower.work.overdue, query)

    def _render_waiting(self, path: str, title: str, of_all: list[Story], query: Query) -> str:
        page_filter, index, counts = self._parse_filter(query), self._follower.index, None
        if not page_filter.has_only_names:
            index = self._follower.wait_for_index(page_filter.since_ms, _MAX_INDEX_WAIT_S)
            if index is None:
                return self._render_reading(path, page_filter)
            counts = queries.search(index, page_filter).counts
        calls = sorted(_select(of_all, page_filter, counts), key=sort_key)
        page = select_page(path, query, list(map(sort_key, calls)))
        notes = ["None matches this filter." if page_filter.parameters else "There are none."]
        if calls:
            notes = ["The oldest call comes first.", *([OVERDUE_ADVICE] if path == "overdue" else [])]
        commands = []
        for tool in sorted({call.tool for call in calls}) if page_filter.cause else ():  # a short name may fit several
            group = EscalatedGroup(tool, page_filter.cause or "", [call for call in calls if call.tool == tool], 1)
            if dry_run := format_dry_run(group, page_filter, of_all, self._log_options):
                commands.append(SuggestedCommand(f"The dry run for the calls of {tool}", dry_run))
        return self._render_list(
            title,
            page_filter,
            self._follower.with_successors(calls[page.rows]),
            path=path,
            notes=notes + self._list_hints(index, page_filter, counts if calls else None),
            links={f"All {len(of_all):,}, without the filter": path} if len(calls) < len(of_all) else {},
            commands=commands,
            tenants=count_tenants(calls),
            page=page,
        )

    def render_search(self, query: Query) -> str:
        page_filter = self._parse_filter(query)
        index = self._follower.wait_for_index(page_filter.since_ms, _MAX_INDEX_WAIT_S)
        if index is None:
            return self._render_reading("find", page_filter)
        counts, keys = queries.search(index, page_filter)
        lacks_calls = page_filter.since_ms is None and not index.has_whole_log
        if lacks_calls and not keys and (page_filter.text or page_filter.until_ms is not None):
            return self.render_search({**query, "since": "0"})
        if not keys and page_filter.tool is not None and index.has_whole_log:
            require_known_tool(page_filter.tool, index.tools)
        notes = [_describe_found(counts.by_state, counts.first_ms, counts.last_ms, "newest")]
        links = {"Show these calls in the charts": page_filter.link("./")} if keys else {}
        if lacks_calls:
            notes.append(_describe_reach(index))
            links["Search the whole log"] = page_filter.link("find", since=0)
        if counts.by_state.total() > len(keys):
            notes.append(f"The newest {len(keys):,} are listed. Set Until to see others.")
        if counts.partial_matches:
            text = f"{counts.partial_matches:,} more with the text inside a longer word or number"
            links[text] = page_filter.link("find", anywhere="on")
        if "overdue" in page_filter.text.lower():  # it depends on the clock, so no index has that word
            links[pluralize(len(self._follower.work.overdue), "overdue call")] = "overdue"
        page = select_page("find", query, keys, newest_first=True)
        return self._render_list(
            "",
            page_filter,
            self._follower.with_successors(index.read_summaries(keys[page.rows])),
            path="find",
            notes=notes + self._list_hints(index, page_filter, counts),
            links=links,
            tenants=Counter({tenant: by_state.total() for tenant, by_state in counts.by_tenant.items()}),
            page=page,
            is_expanded=page.total <= _MAX_EXPANDED_CALLS,
        )

    def _render_reading(self, path: str, page_filter: PageFilter) -> str:
        search = format_command("audit find", page_filter.text, self._log_options)
        commands = [SuggestedCommand("In a long log, this finds a text sooner", search)] if page_filter.text else []
        heading, notes = "The console is still reading the log", ["This page reloads itself until it has the calls."]
        return self._render_list(heading, page_filter, path=path, notes=notes, commands=commands, is_reading=True)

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
        found = _describe_found(Counter(call.state for call in calls), calls[0].began_ms, calls[-1].began_ms, "oldest")
        return self._render_list(
            f"Conversation {conversation_id}",
            PageFilter(),
            calls[page.rows],
            notes=[found, *notes],
            links=links,
            page=page,
            is_expanded=page.total <= _MAX_EXPANDED_CALLS,
        )

    def render_call(self, open_log: Callable[[], LogSource], query: Query) -> str:
        call_id, log = query.get("id", ""), open_log()
        history = self._read_timeline(log, call_id)
        if history is None:
            raise NotFoundError(f"no call found with the id {call_id!r:.300}")
        if history.story is not None:
            history = replace(history, story=self._to_shown([history.story])[0])
        if query.get("view") == "protocol":
            return timeline.page(history, **self._build_context(PageFilter()))
        story, undo = history.story, None
        if story is not None and story.undo_call_id is not None:
            undo = _read_own_timeline(log, story.undo_call_id, TimeRange(max(0, story.began_ms - MAX_CLOCK_SKEW_MS)))
        steps = list_steps(history.moments, undo.moments if undo else ())
        return self._render_page("call", PageFilter(), timeline=history, steps=steps)

    def _read_timeline(self, log: LogSource, call_id: str) -> Timeline | None:
        """If the index has the call's current summary, the log need not be scanned for its rollback and successor."""
        index = self._follower.index
        indexed = None if index is None else index.read_call(call_id)
        if indexed is not None:
            history = _read_own_timeline(log, call_id)
            if history is not None and history.story is not None and history.story.seq <= indexed.seq:
                return replace(history, story=self._follower.with_successors([indexed])[0])
        return read_timeline(log, call_id)

    def render_error(self, text: str, query: Query, path: str | None) -> str:
        """With the `path` of a page that takes a filter, the form stays as it was typed."""
        as_typed = PageFilter(tuple((name, value) for name, value in without_position(query).items() if path and value))
        return self._render_list(text[:1].upper() + text[1:], as_typed, path=path)

    def _parse_filter(self, query: Query) -> PageFilter:
        page_filter = parse_filter(query)
        return page_filter._replace(is_tool_exact=page_filter.tool in self._list_tools())

    def _list_tools(self) -> set[str]:
        index = self._follower.index
        return {group.tool for group in self._follower.work.groups}.union(() if index is None else index.tools)

    def _list_hints(
        self, index: RecentCalls | None, page_filter: PageFilter, counts: queries.Counts | None
    ) -> list[str]:
        """Say so if a name in the filter may be mistyped, or if the text may have found the wrong calls."""
        if index is None:
            return []
        hints = [_ONLY_PARTIAL_MATCHES] if counts is not None and counts.has_only_partial_matches else []
        if page_filter.tenant is not None and page_filter.tenant not in index.tenants:
            hints.append(_describe_unknown_name("tenant", page_filter.tenant, index.tenants))
        if page_filter.tool is not None:
            try:
                require_known_tool(page_filter.tool, index.tools)
            except UsageError:
                hints.append(_describe_unknown_name("tool", page_filter.tool, index.tools))
        return hints

    def _to_shown(self, summaries: Sequence[Story]) -> list[Story]:
        """Return copies that say whether the call is overdue, and whose suggested commands name the log."""
        due_times_ms = {(call.call_id, call.incarnation): call.due_at_ms for call in self._follower.work.overdue}
        return [
            replace(call, log_options=self._log_options, due_at_ms=due_times_ms.get((call.call_id, call.incarnation)))
            for call in summaries
        ]

    def _render_list(self, heading: str, page_filter: PageFilter, calls: Sequence[Story] = (), **context: Any) -> str:
        return self._render_page("calls", page_filter, heading=heading, summaries=self._to_shown(calls), **context)

    def _render_page(self, name: str, page_filter: PageFilter, **context: Any) -> str:
        return render_page(name, **(self._build_context(page_filter) | context))

    def _build_context(self, page_filter: PageFilter) -> dict[str, Any]:
        index = self._follower.index
        return {
            "served": True,  # adds the console's header and links
            "log_name": self._log_name,
            "warnings": self._follower.list_warnings(),
            "now_ms": wall_clock_ms(),
            "window_ms": self._follower.window_ms,
            "path": None,
            "filter": page_filter,
            "address": build_address,
            "form_values": dict(page_filter.parameters),
            "known_names": {
                "tool": sorted(self._list_tools())[:_MAX_OFFERED_NAMES],
                "tenant": sorted(() if index is None else index.tenants)[:_MAX_OFFERED_NAMES],
            },
        }


def _select(calls: Sequence[Story], page_filter: PageFilter, counts: queries.Counts | None) -> list[Story]:
    """Select among open calls. Without `counts`, a filter that needs the index selects none."""
    if page_filter.has_only_names:
        return list(filter(page_filter.matches_names, calls))
    return [] if counts is None else [call for call in calls if sort_key(call) in counts.open_keys]


def _read_own_timeline(log: LogSource, call_id: str, within: TimeRange = ALL_TIME) -> Timeline | None:
    partition = partition_for_key(call_id.encode(), log.facts.partition_count)
    return read_timelines(log, partition, [call_id], within, rollbacks=False).get(call_id)


def _describe_unknown_name(kind: str, name: str, known: Collection[str]) -> str:
    similar = get_close_matches(name.lower(), known) or [one for one in sorted(known) if name.lower() in one.lower()]
    hint = f" Did you mean {' or '.join(similar[:3])}?" if similar else ""
    return f"The console has seen no call of the {kind} {name!r:.100}.{hint}"


def _describe_reach(index: RecentCalls) -> str:
    return f"Only open calls and those that were active since {_format_time(index.since_ms)} were searched."


def _describe_found(by_state: Counter[State], first_ms: int, last_ms: int, first: str) -> str:
    counts = f"{format_state_counts(by_state)}."
    if by_state.total() < 2:
        return counts
    return f"{counts} They began from {_format_time(first_ms)} to {_format_time(last_ms)}. The {first} comes first."


def _format_time(time_ms: int) -> str:
    return format_timestamp(time_ms - time_ms % 1000).replace(".000", "")
