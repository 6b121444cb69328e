"""Human-readable summaries of tool calls, shared by the CLI, web pages, JSON output and alerts. No I/O.

A `Story` is the summary of one call, for example: "book timed out after 5 s and succeeded 2 s later. It is undone."
- `story`: the `Story` class.
- `sentences`: builds its text.
- `commands`: the CLI commands suggested to an operator.
- `causes`: keys for grouping escalated calls.
- `backend_uuid`: the UUID under which a backend may have stored a call.
- `bodies`: decodes arguments and results.
"""

from epochfence.stories.states import State, state_after, state_of_record
from epochfence.stories.story import Story

__all__ = ["State", "Story", "state_after", "state_of_record"]
