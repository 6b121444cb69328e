"""Decide whether a model's chat history contains the result of a logged tool call.

A result also counts as missing if the application has *overridden* it, for example by saving "Stopped" for a booking
that went through. Or if it is the error of a tool that had made the call, such as a sub-agent whose model failed.
"""

import re
from collections import Counter
from collections.abc import Callable, Container, Sequence

from epochfence.agents.history.missed_calls import CallPath
from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.turns import Turn
from epochfence.calls import ledgers
from epochfence.calls.ledgers.request_metadata import RequestView

_LEGACY_ID_SUFFIX = re.compile(r"_restored\d+$")
"""Version 0.3.0 gave this suffix to the id of a call that it added back to a history."""


class HistoryMatcher:
    """Pairs the logged requests, oldest first, with the tool results in one agent's history.

    An entry's `path` lists the model's tool calls that led to it. If the main agent calls `plan_trip`, whose sub-agent
    calls `book`, the path is [plan_trip, book]. `agent_path` selects the agent: [] or [plan_trip].

    Models may reuse a tool_call_id, so each call in the path also has a unique hash. For the same reason,
    `consume_result` (usually `UnmatchedResults.consume`) uses up the result that it finds, so ask it once per hash.

    One tool call of the model may make several logged calls, such as a run that missed its start and the next run. Its
    *original* result covers them all. A *restored* result, which has a generated id, covers only its own logged call.
    """

    def __init__(
        self,
        consume_result: Callable[[str, str], bool],
        agent_path: CallPath,
        never_lost_hashes: Container[str] = (),
        overridden_call_ids: Container[str] = (),
        absent_call_ids: Container[str] = (),
    ) -> None:
        self._consume_result = consume_result
        self._agent_path = agent_path
        self._never_lost_hashes = never_lost_hashes
        """The calls that sub-agents made during the running attempt of their tool. No crash can have lost them."""
        self._overridden_call_ids = overridden_call_ids
        self._absent_call_ids = absent_call_ids
        """The calls that are known to have no original result, even if one with their tool_call_id is left."""
        self._has_restored: dict[tuple[str, str], bool] = {}
        self._has_original: dict[str, bool] = {}
        self.without_result: dict[str, str] = {}
        """The tool_call_id, by call_id, of each call for which no result was left."""

    def consume_and_check_missing(self, entry: ledgers.CallRequested | RequestView) -> bool:
        """Use up the entry's result in the history, if any. Return True if the history lacks its real result."""
        path = entry.path
        depth = len(self._agent_path)
        is_from_this_agent = len(path) > depth and path[:depth] == self._agent_path
        if not is_from_this_agent:
            return False
        is_inside_fenced_tool = entry.tool_depth > depth  # for `book`, tool_depth is 1 if `plan_trip` is fenced, else 0
        if is_inside_fenced_tool:
            return False  # that tool's own result covers it
        call_hash, tool_call_id, name = path[depth]
        unique_id = call_hash or entry.call_id  # the hash is empty if unknown, so fall back to the log's id
        if self._consume_restored(unique_id, entry.call_id, name):
            return False
        is_absent = entry.call_id in self._absent_call_ids
        has_original = not is_absent and self._consume_original(unique_id, tool_call_id, name)
        is_shown = has_original or call_hash in self._never_lost_hashes
        if not is_shown:
            self.without_result[entry.call_id] = tool_call_id
        is_behind_error = has_original and call_hash in entry.failed_site_ids and _is_nested(entry, depth)
        return not is_shown or is_behind_error or entry.call_id in self._overridden_call_ids

    def _consume_restored(self, unique_id: str, call_id: str, name: str) -> bool:
        key = (unique_id, call_id)
        if key not in self._has_restored:
            restored_ids = list_restored_ids(call_id)
            self._has_restored[key] = any(self._consume_result(restored_id, name) for restored_id in restored_ids)
        return self._has_restored[key]

    def _consume_original(self, unique_id: str, tool_call_id: str, name: str) -> bool:
        if unique_id not in self._has_original:
            self._has_original[unique_id] = self._consume_result(tool_call_id, name)
        return self._has_original[unique_id]


def _is_nested(entry: ledgers.CallRequested | RequestView, agent_depth: int) -> bool:
    return not entry.is_direct or len(entry.path) > agent_depth + 1


def count_results(results: Sequence[tuple[str, str]]) -> Counter[tuple[str, str]]:
    """Count (tool_call_id, tool name) pairs."""
    return Counter((_LEGACY_ID_SUFFIX.sub("", tool_call_id), name) for tool_call_id, name in results)


class UnmatchedResults:
    """A history's results that no logged call has used up yet. Two calls with the id "call_0" need two results."""

    def __init__(self, results: Sequence[tuple[str, str]], turn: Turn | None) -> None:
        self._unmatched = count_results(results)
        # With turn ids from the application, the provider may store the calls. Results then have no tool names.
        self._may_lack_names = turn is not None and turn.ids is not None

    def consume(self, tool_call_id: str, name: str) -> bool:
        """Use up one result of this call. Return False if none is left."""
        if self._may_lack_names and self._unmatched[tool_call_id, ""] > 0:
            name = ""
        self._unmatched[tool_call_id, name] -= 1
        return self._unmatched[tool_call_id, name] >= 0
