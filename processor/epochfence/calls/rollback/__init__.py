"""Rolls calls back: one call, the inner calls of a call, or the calls of a conversation.

| file | its job |
|---|---|
| `plan.py` | the rules, as a pure function from facts to steps |
| `fact_loading.py` | reads the facts and writes the releases that a plan asks for. A preview writes nothing |
| `execution.py` | undoes the steps of a plan, newest first |
| `holding.py` | the requests to the ledger of a keyed call's holds |
| `retention.py` | keeps what open work needs beyond `retention_ms` |
| `rollbacks.py` | makes a rollback durable, and chooses its calls |
| `reports.py` | the reasons, and the words for them |
| `by_an_operator.py` | `epochfence undo`, which has no tools and watches an agent |
"""

from epochfence.calls.rollback.execution import InnerCalls, RollbackExecutor, Success
from epochfence.calls.rollback.holding import TakenBackInPartError
from epochfence.calls.rollback.reports import NotUndone, TakenBack, Undone, WhyNotUndone
from epochfence.calls.rollback.rollbacks import Rollbacks, UnknownConversationError, first_entries, of_conversation

__all__ = [
    "InnerCalls",
    "NotUndone",
    "RollbackExecutor",
    "Rollbacks",
    "Success",
    "TakenBack",
    "TakenBackInPartError",
    "Undone",
    "UnknownConversationError",
    "WhyNotUndone",
    "first_entries",
    "of_conversation",
]
