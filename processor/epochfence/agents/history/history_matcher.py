"""Decide whether a model's chat history contains the result of a logged tool call.

The log has a *ledger* (an append-only list) with an entry for each call in a conversation. `missed_reader` passes these
entries to `consume_or_report_missing`, and tells the model about those that the history lacks. A result also counts as
missing if the application has *overridden* it, for example by saving "Stopped" for a booking that went through.
"""

import re
from collections import Counter
from collections.abc import Container, Sequence
from enum import Enum, auto

from epochfence.agents.history.missed_calls import CallPath, IsKnown
from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.turns import Turn
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.request_metadata import RequestView

_LEGACY_ID_SUFFIX = re.compile(r"_restored\d+$")
"""Version 0.3.0 gave this suffix to the id of a call that it added back to a history."""


class _Match(Enum):
    MISSING = auto()
    ORIGINAL = auto()
    RESTORED = auto()  # an earlier report added the real result to the history, under a generated id


class HistoryMatcher:
    """Pairs ledger entries, oldest first, with the tool results in one agent's history.

    An entry's `path` lists the model's tool calls that led to it. If the main agent calls `plan_trip`, whose sub-agent
    calls `book`, the path is [plan_trip, book]. `agent_path` selects the agent: [] or [plan_trip].

    Models may reuse a tool_call_id, so each of those calls also has a unique `site_id`. For the same reason, an
    adapter's `is_known(tool_call_id, tool)` uses up the result that it finds, so ask it only once per `site_id`.
    """

    def __init__(
        self,
        is_known: IsKnown,
        agent_path: CallPath,
        current_attempt_ids: Container[str] = (),
        overridden_ids: Container[str] = (),
    ) -> None:
        self._is_known = is_known
        self._agent_path = agent_path
        self._current_attempt_ids = current_attempt_ids
        """The site_ids of calls by the sub-agents of a tool that is still running. No crash can have lost them."""
        self._overridden_ids = overridden_ids
        self._match_by_call: dict[str, _Match] = {}

    def consume_or_report_missing(self, entry: ledgers.CallRequested | RequestView) -> bool:
        """Use up the entry's result in the history, if any. Return True if the history lacks its real result."""
        path = entry.path
        depth = len(self._agent_path)
        is_from_this_agent = len(path) > depth and path[:depth] == self._agent_path
        if not is_from_this_agent:
            return False
        if entry.tool_depth > depth:
            return False  # it was made inside another fenced tool, whose own result covers it
        site_id, tool_call_id, name = path[depth]
        model_call = site_id or entry.call_id
        if model_call not in self._match_by_call:
            self._match_by_call[model_call] = self._consume_result(entry.call_id, site_id, tool_call_id, name)
        match = self._match_by_call[model_call]
        return match is _Match.MISSING or (match is _Match.ORIGINAL and entry.call_id in self._overridden_ids)

    def _consume_result(self, call_id: str, site_id: str, tool_call_id: str, name: str) -> _Match:
        if any(self._is_known(restored_id, name) for restored_id in list_restored_ids(call_id)):
            return _Match.RESTORED
        if self._is_known(tool_call_id, name) or site_id in self._current_attempt_ids:
            return _Match.ORIGINAL
        return _Match.MISSING


def count_results(results: Sequence[tuple[str, str]]) -> Counter[tuple[str, str]]:
    """Count (tool_call_id, tool name) pairs."""
    return Counter((_LEGACY_ID_SUFFIX.sub("", tool_call_id), name) for tool_call_id, name in results)


class UnmatchedResults:
    """Models reuse tool_call_ids, so two logged calls with the id "call_0" need two results."""

    def __init__(self, results: Sequence[tuple[str, str]], turn: Turn | None) -> None:
        self._unmatched = count_results(results)
        # With turn ids from the application, the provider may store the calls. Results then have no tool names.
        self._may_lack_names = turn is not None and turn.is_declared

    def consume(self, tool_call_id: str, name: str) -> bool:
        """Use up one result of this call. Return False if none is left."""
        if self._may_lack_names and self._unmatched[tool_call_id, ""] > 0:
            name = ""
        self._unmatched[tool_call_id, name] -= 1
        return self._unmatched[tool_call_id, name] >= 0
