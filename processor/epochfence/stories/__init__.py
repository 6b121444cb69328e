"""The story of a call in people's words. The terminal, the pages, JSON and the alarms all render this one model.

- `states`: the seven words, from a decision or from a record of the table.
- `facts`: the facts about one call, from its decisions.
- `sentences`: the texts for a person, and the facts as JSON.
- `story`: both in one object.

Nothing here reads a log or a clock.
"""

from epochfence.stories.states import State, state_after, state_of_record
from epochfence.stories.story import Story

__all__ = ["State", "Story", "state_after", "state_of_record"]
