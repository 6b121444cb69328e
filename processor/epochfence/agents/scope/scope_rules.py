"""Refuse a call whose scope nobody has declared, or whose enclosing block could not undo it.

Threads do not inherit context variables. So after `pool.submit(book, 12)` in a transaction, `book` looks like a call
outside of any block. Without a key it has no identity, and fails. With one it would run, and survive the rollback.

The same holds for a framework's output functions, hooks, guardrails and graph nodes: an adapter sees only tool calls.
"""

import sys
import threading
from collections.abc import Callable, Iterable
from enum import Enum
from itertools import takewhile

from epochfence.agents.adapter_hints import suggest_adapter
from epochfence.agents.scope.call_sites import IS_IN_UNDO, CallScope
from epochfence.agents.scope.pool_threads import walk_stack
from epochfence.agents.scope.with_statements import WithStatement
from epochfence.agents.tool_options import FencedTool, FenceInterface
from epochfence.errors import MisplacedError, UsageError

RUN_CHECKS: list[Callable[[], bool]] = []
"""Each adapter registers a check for "this code is inside one of my framework's runs" here."""


def is_inside_agent_run() -> bool:
    return any(check() for check in RUN_CHECKS)


def is_called_by(*packages: str) -> bool:
    """Whether a function of one of these packages has called or awaited the running code."""
    prefixes = tuple(f"{package}." for package in packages)
    modules = (f"{frame.f_globals.get('__name__')}." for frame in walk_stack(sys._getframe()))
    # Whoever runs the event loop, as `Runner.run_sync` does, has not called the other tasks on it.
    callers = takewhile(lambda module: module != "asyncio.events.", modules)
    return any(module.startswith(prefixes) for module in callers)


def require_declared_scope(tool: FencedTool, scope: CallScope | None) -> None:
    """A keyed call may be made outside of any scope only in the main thread, and only outside of an agent's run."""
    if scope is not None or IS_IN_UNDO.get():
        return
    if is_inside_agent_run():
        raise UsageError(
            f"{tool.name} is fenced, and was not started: the framework runs it outside of any tool call that the "
            "fence sees, so the call has no identity and no conversation. If it is an output function, give it to the "
            "agent as a tool. From a hook, a guardrail or a graph's node, call it within "
            "`with fence.step(CONVERSATION, step=MESSAGE_ID, tool_call_id=NAME):`. If it is a tool already, add the "
            f"fence's adapter to your agent ({suggest_adapter()})"
        )
    if tool.key is not None and threading.current_thread() is not threading.main_thread():
        raise UsageError(
            f"{tool.name} was called outside the main thread without a scope, so it could escape the transaction or "
            "tool that started the thread. If there is one, wrap the thread's target in "
            "epochfence.agents.carry(function). Otherwise call it within "
            '`with fence.step(REQUEST_ID, step=1, tool_call_id="call"):`'
        )


def require_conversation_in_agent_run(label: str, scope: CallScope | None) -> None:
    """A transaction in a hook would give its calls a scope, but no rollback of the conversation would find them."""
    if scope is None and not IS_IN_UNDO.get() and is_inside_agent_run():
        raise UsageError(
            f"{label} was not started: the framework runs it outside of any tool call that the fence sees, so it has "
            "no conversation. Open it within `with fence.step(CONVERSATION, step=MESSAGE_ID, tool_call_id=NAME):`"
        )


def require_same_fence(label: str, fence: FenceInterface, scope: CallScope | None) -> None:
    """A tool or transaction undoes only the nested calls of its own fence. `label` names what is about to start."""
    if scope is not None and scope.parent_execution is not None and scope.parent_fence is not fence:
        raise UsageError(
            f"{label} is inside a tool or transaction of another Fence, and would not be undone with it. List the "
            "tools of both in one Fence.open([…]), or move it out of that tool or transaction"
        )


def require_no_orphan(tool: FencedTool, scope: CallScope | None, transactions: Iterable[WithStatement]) -> None:
    """If an open transaction has lost its context, it may be meant to cover any call that is outside of one."""
    if IS_IN_UNDO.get() or (scope is not None and scope.parent_execution is not None):
        return
    for statement in list(transactions):  # another thread may open or close one
        if statement.is_orphaned:
            error = MisplacedError(
                f"{tool.name} was not started: an open transaction should cover other code, but the task that opened "
                "it has ended. Open it in the task that makes the calls. If an injector resolves dependencies in "
                "separate tasks, let this one take the handler's other dependencies as parameters. For a stream, write "
                "covers_reader=False"
            )
            error.add_note(f"It is {statement.label}.")  # a model may read the message, and the name may be private
            raise error


def require_plain_conversation(conversation: object) -> None:
    """A member of a `(str, Enum)` equals "trip-7", but is formatted as "Chat.TRIP", which is another conversation."""
    if not isinstance(conversation, str | Enum):
        return
    value = conversation if isinstance(conversation, str) else str(conversation.value)
    if f"{conversation}" != value:
        raise UsageError(
            f"the conversation's id is a {type(conversation).__name__}, whose text differs from its value, so a "
            "rollback could miss its calls. Pass a plain str, such as member.value. Calls that an earlier release "
            'made with the member are in the conversation f"{member}"'
        )
