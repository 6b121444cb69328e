"""Keep a synchronous tool out of a Django database on which its caller has an open transaction.

The tool runs in a worker thread, with a connection of its own. It would not see what its caller has written, could wait
for its caller's locks, and its writes would survive its caller's rollback. So its first query on that database raises.
A tool that only uses other backends is not affected.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, NoReturn

from epochfence.calls.run_state import ExecutionContext
from epochfence.errors import MisplacedError

_Attempt = Callable[[ExecutionContext], Any]


def guard_caller_transactions(tool_name: str, attempt: _Attempt) -> _Attempt:
    """Return `attempt`, barred from the databases on which the current thread is inside `transaction.atomic()`."""
    aliases = _list_atomic_databases()
    if not aliases:
        return attempt

    def guarded_attempt(context: ExecutionContext) -> Any:
        connections = sys.modules["django.db"].connections
        with ExitStack() as stack:
            for alias in aliases:
                stack.enter_context(connections[alias].execute_wrapper(partial(_refuse_query, tool_name)))
            return attempt(context)

    return guarded_attempt


def _list_atomic_databases() -> list[str]:
    django = sys.modules.get("django.db")
    if django is not None:
        with suppress(Exception):  # Django may be imported and not be configured
            return [db.alias for db in django.connections.all(initialized_only=True) if db.in_atomic_block]
    return []


def _refuse_query(tool_name: str, *_: object) -> NoReturn:
    raise MisplacedError(
        f"{tool_name} runs in another thread, so its queries would be outside of its caller's database transaction. "
        "Call it before or after transaction.atomic(). With ATOMIC_REQUESTS, add @transaction.non_atomic_requests to "
        "the view"
    )
