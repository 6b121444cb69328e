"""Count the tool results in a chat history, in order to match them with logged calls.

Models reuse tool_call_ids, so two logged calls with the id "call_0" need two results.
"""

import re
from collections import Counter
from collections.abc import Sequence

from epochfence.agents.history.turns import Turn

_LEGACY_ID_SUFFIX = re.compile(r"_restored\d+$")
"""Version 0.3.0 gave this suffix to the id of a call that it added back to a history."""


def count_results(results: Sequence[tuple[str, str]]) -> Counter[tuple[str, str]]:
    """Count (tool_call_id, tool name) pairs."""
    return Counter((_LEGACY_ID_SUFFIX.sub("", tool_call_id), name) for tool_call_id, name in results)


class ResultMatcher:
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
