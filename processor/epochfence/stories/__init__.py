"""Derives the state of a tool call from the processor's decisions, and describes it to operators. No I/O.

A `Story.sentence` may read: "book timed out after 5 s and succeeded 2 s later. It is undone."

- State: `call_data` holds what is known about one call, including one of the seven `states`. `call_fold` applies
  decisions to it, with `resolutions`, `late_effects` and `forward_recovery` for the rarer cases, and `call_view` joins
  the two. `dispatches` and `progress` track outstanding work.
- Text: `story` extends that view with `sentences`, a `narrative`, suggested `commands`, decoded `bodies` and the
  backend's UUID. `causes` groups similar calls.
"""

from epochfence.stories.states import State, state_after, state_of_record
from epochfence.stories.story import Story

__all__ = ["State", "Story", "state_after", "state_of_record"]
