"""Give the running code access to the tool call and conversation that enclose it."""

import inspect
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, TypeVar, cast

from epochfence.agents.history.model_messages import FenceAwayError
from epochfence.agents.scope.call_sites import (
    ModelCall,
    enter_scope,
    get_agent_scope,
    get_certain_scope,
    get_current_scope,
)
from epochfence.agents.tool_options import FenceInterface
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.conversation.exclusive_runs import SupersededError
from epochfence.calls.run_state import READING_CALL, ExecutionContext
from epochfence.errors import LateRetryError, UsageError
from epochfence.wire.call_names import TRANSACTION

Function = TypeVar("Function", bound=Callable[..., Any])


def this_call() -> ExecutionContext:
    """Return the running call from a fenced tool or its `before`. Send its `uuid` and `token` with each request.

    `this_call().heartbeat()` restarts the timeout, if the tool has a `max_timeout`.
    """
    scope = get_current_scope()
    call = READING_CALL.get() if scope is None or scope.running_tool is None else scope.running_tool
    if call is None:
        raise UsageError(
            "this_call() was called outside a running @fenced tool. In an undo or lookup, use its argument "
            "(undo.uuid). In a thread that the tool starts, wrap the target in epochfence.agents.carry(function). "
            "Elsewhere, move it into the tool and return the value, or get call ids from fence.calls_of(conversation)"
        )
    return call


def current_conversation() -> str | None:
    """Return the conversation of the enclosing step, model tool call or transaction, or None."""
    scope = get_current_scope()
    return None if scope is None else scope.conversation()


def current_model_call() -> ModelCall | None:
    """Return the innermost enclosing model tool call, or None."""
    scope = get_agent_scope()
    if scope is not None and scope.model_tool_calls:
        return scope.model_tool_calls[-1].call
    return None


def record_agent_with_turn() -> None:
    """An agent that names its turn keeps its own conversation if the unfenced tool around it has none to give."""
    scope = get_current_scope()
    if scope is not None and scope.is_model_tool_call and scope.parent_execution is None and not scope.conversation():
        scope.model_tool_calls[-1].hosts_main_agent = True


def list_enclosing_call_ids(fence: FenceInterface) -> list[str]:
    """Return the call_ids of this fence's enclosing tool calls, excluding transactions."""
    scope = get_current_scope()
    if scope is None or scope.parent_execution is None or scope.parent_fence is not fence:
        return []
    return [call.call_id for call in scope.parent_execution.chain if parse_call_kind(call.call_id) != TRANSACTION]


def is_call_of_current_tool(call_id: str) -> bool:
    """Return whether the innermost enclosing model tool call has itself made this call."""
    scope = get_current_scope()
    if scope is None or not scope.model_tool_calls:
        return False
    return any(call.call_id == call_id for call in scope.model_tool_calls[-1].fenced_calls)


def record_fatal_error(error: FenceAwayError | SupersededError | LateRetryError) -> None:
    """Make every enclosing model call fail with this error, even if a sub-agent swallows it."""
    scope = get_current_scope()
    for model_call in () if scope is None else scope.model_tool_calls:
        model_call.fatal_error = model_call.fatal_error or error
        if isinstance(error, LateRetryError) and model_call.call.exclusive_run is not None:
            model_call.call.exclusive_run.late_retry = error


def record_sub_agent_step(run_key: Hashable, *, begins_run: bool = False) -> None:
    """If this agent runs inside a model's tool call, it owes that call a final reply.

    Raises that call's fatal error, before this agent's model can act on a result that a hook made up in its place.
    """
    scope = get_current_scope()
    if scope is not None and scope.model_tool_calls:
        if error := scope.model_tool_calls[0].fatal_error:
            raise error
        parent_call = scope.model_tool_calls[-1]
        unfinished = parent_call.unfinished_sub_agents
        unfinished[run_key] = max(unfinished[run_key] + begins_run, 1)
        parent_call.has_unread_notes = False


def record_sub_agent_tool_call(run_key: Hashable) -> None:
    """Like `record_sub_agent_step`, for a framework that tells its runs apart only in their tool calls."""
    scope = get_current_scope()
    if scope is not None and scope.model_tool_calls:
        scope.model_tool_calls[-1].unfinished_sub_agents[run_key] = 1


def record_sub_agent_reply(run_key: Hashable) -> None:
    """Counterpart of `record_sub_agent_step`. A run may report its reply twice, which must not finish another run."""
    scope = get_current_scope()
    if scope is not None and scope.model_tool_calls:
        scope.model_tool_calls[-1].unfinished_sub_agents -= Counter([run_key])


def record_all_sub_agents_replied() -> None:
    """For a tool that consists of one sub-agent, and has returned."""
    scope = get_current_scope()
    if scope is not None and scope.model_tool_calls:
        scope.model_tool_calls[-1].unfinished_sub_agents.clear()


def record_sub_agent_failure() -> None:
    """If this agent runs inside a model's tool call, that tool may hide its failure behind an ordinary result."""
    scope = get_current_scope()
    if scope is not None and scope.model_tool_calls:
        scope.model_tool_calls[-1].has_failed_sub_agent = True


@contextmanager
def watch_for_failure() -> Iterator[None]:
    """Call `record_sub_agent_failure` if the block raises."""
    try:
        yield
    except Exception:
        record_sub_agent_failure()
        raise


@contextmanager
def raise_fatal_errors_as(
    away: type[FenceAwayError], superseded: type[SupersededError], late_retry: type[LateRetryError]
) -> Iterator[None]:
    """Convert the errors that must end a run to an adapter's subclasses, which its framework does not swallow."""
    try:
        yield
    except FenceAwayError as error:
        raise away(str(error)) from error
    except SupersededError as error:
        raise superseded(str(error)) from error
    except LateRetryError as error:
        raise late_retry(str(error)) from error


def carry(function: Function) -> Function:
    """Bind a function to the current step, transaction or fenced tool, and to its tenant, for another thread.

    A thread does not inherit the context of the code that starts it. Without this, its calls are refused.
    For a generator, carry the function that iterates over it.

    Example:

        from concurrent.futures import ThreadPoolExecutor
        from epochfence.agents import Fence, carry, fenced, this_call

        shipped = {}

        @fenced(undo=lambda undo: shipped.pop(undo.uuid, None))
        def ship(parcel: str) -> None:
            shipped[this_call().uuid] = parcel

        with Fence.start([ship]) as fence, fence.transaction("order-5"), ThreadPoolExecutor() as pool:
            list(pool.map(carry(ship), ["box 1", "box 2"]))
        assert len(shipped) == 2
    """
    if not callable(cast(object, function)):
        raise UsageError(
            f"the argument of carry must be a function, not {type(function).__name__}. Pass it without calling it: "
            "pool.submit(carry(book), 12)"
        )
    current_scope = get_certain_scope()
    if current_scope is None:
        raise UsageError(
            "carry() was called outside of any step, transaction or fenced tool, and has nothing to carry. Call it "
            "inside the block, before starting the thread"
        )
    # Without blocks, nothing checks that the caller is still inside the `with` statements.
    scope = current_scope._replace(blocks=(), tenant=current_scope.tenant or current_scope.fence._try_find_tenant())

    @wraps(function)
    async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
        with enter_scope(scope):
            return await function(*args, **kwargs)

    async def await_in_scope(coroutine: Coroutine[Any, Any, Any]) -> Any:
        with enter_scope(scope):
            return await coroutine

    @wraps(function)
    def sync_wrapper(*args: Any, **kwargs: Any) -> Any:
        with enter_scope(scope):
            result = function(*args, **kwargs)
        # A lambda or a plain decorator returns an async function's coroutine, whose body has not started yet.
        return await_in_scope(result) if inspect.iscoroutine(result) else result

    return cast(Function, async_wrapper if inspect.iscoroutinefunction(function) else sync_wrapper)
