"""The story of a call in plain words. The terminal, the pages, JSON and the alerts all render this one model.

- `story`: a `CallView` with its arguments, its answer and its texts.
- `sentences`: the outcome of a call, in sentences.
- `commands`: the commands that an operator can type.
- `causes`: short keys by which escalated calls are grouped.
- `backend_uuid`: the UUID by which a backend may know a call.
- `bodies`: arguments and answers as JSON values.

Nothing here reads a log or a clock.
"""

from epochfence.call_view import State, state_after, state_of_record
from epochfence.stories.story import Story

__all__ = ["State", "Story", "state_after", "state_of_record"]
