"""The state of a call as a reader sees it. Nothing here reads a log or a clock.

- `view`: `CallView`, the one fold of a call's decisions.
- `states`: the seven words for users, from one decision or from a record of the table.
- `dispatches`: when the dispatch of a decision is open.

Stories, reports, alerts and the clients' answers are projections of a `CallView`. The audit's proof does not use it,
because a proof must not depend on the code whose results it checks.
"""

from epochfence.call_view.states import State, state_after, state_of_record
from epochfence.call_view.view import CallView

__all__ = ["CallView", "State", "state_after", "state_of_record"]
