"""Rolls back a single call, the calls nested in a parent call, or the calls of a conversation.

If a conversation called `book_flight` and then `book_hotel`, its rollback undoes the hotel and then the flight. The
request is stored in the log first, so any replica can complete it after a crash.

- `rollbacks`: selects a conversation's calls and stores the request.
- `plan`: pure rules for which calls are undone, and in which order. `plan_types` has their inputs and outputs.
- `plan_loader`: performs the log reads and writes that planning needs. `call_reader` reads each call for it.
- `execution`: undoes the planned calls, newest first. It uses `undo_targets`, `undo_progress` and `nested_failures`.
- `holding`: reference counting for calls that are shared through a key.
- `retention`: keeps calls reachable beyond `retention_ms` while a rollback needs them.
- `reports`: the result types.
- `operator_rollback`: the implementation of `epochfence undo`, with its preview in `undo_forecast`.
"""

from epochfence.calls.rollback.execution import NestedRollbackResult, RollbackExecutor
from epochfence.calls.rollback.holding import TakenBackInPartError
from epochfence.calls.rollback.reports import NotUndone, NotUndoneReason, TakenBack, Undone
from epochfence.calls.rollback.rollbacks import Rollbacks, UnknownConversationError, find_first_requests, to_listed_call
from epochfence.calls.rollback.undo_targets import SuccessfulCall

__all__ = [
    "NestedRollbackResult",
    "NotUndone",
    "NotUndoneReason",
    "RollbackExecutor",
    "Rollbacks",
    "SuccessfulCall",
    "TakenBack",
    "TakenBackInPartError",
    "Undone",
    "UnknownConversationError",
    "find_first_requests",
    "to_listed_call",
]
