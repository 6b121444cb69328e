"""Turn one invocation of a `@fenced` Python function into a request to the call runtime.

When an agent calls `book(seat=12)`, the function must not simply run. The runtime first logs the call, so that a retry
gets the stored result and a timeout triggers the undo. But the runtime works with bytes, on the fence's event loop,
while the caller has Python values and may be on another thread or loop. `FencedCall` connects the two:

1. `Fence` creates it in the caller's context, from which it derives the call's identity.
2. `Fence` calls `run` (or `run_blocking`, or `submit`), which builds the request and waits for its outcome.
3. The runtime calls back `_read_before`, if the tool has a `before` callback to save the state that its undo restores,
   and then `_run_attempt`, once per attempt. For a duplicate it calls neither.
4. `Fence` converts the outcome with `results.get_result`, which returns the value or raises `NotDone`, an error with a
   message for the model.
5. If the result will not reach the model, say because the agent framework timed out, `Fence` calls `roll_back`.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from epochfence.agents.call_waiter import CallWaiter
from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.history.model_messages import FenceAwayError, NotDone, build_busy_error, build_no_effect_error
from epochfence.agents.identity.call_identity import resolve_identity
from epochfence.agents.identity.key_text import format_key
from epochfence.agents.result_conversion import ResultConverter
from epochfence.agents.scope.call_sites import ModelToolCall
from epochfence.agents.scope.current_site import get_current_site
from epochfence.agents.scope.host_warnings import warn_if_scope_ambiguous
from epochfence.agents.scope.site import CallSite
from epochfence.agents.tool_invocation import ToolInvocation
from epochfence.agents.tool_options import UNSET, FencedTool, FenceInterface
from epochfence.agents.values.arguments import CallArguments
from epochfence.agents.values.serialization import has_omitted_fields
from epochfence.calls import BusyError, OuterCallEndedError, Request, Tool
from epochfence.calls.exclusive_runs import SupersededError
from epochfence.calls.key_conflicts import KeyConflictError
from epochfence.calls.request import CallResult
from epochfence.calls.rollback import TakenBackInPartError
from epochfence.calls.run_state import ExecutionContext
from epochfence.calls.runtime import Started
from epochfence.clients.function_runner import LoopBoundFunction, needs_thread, run_and_capture, with_early_slot_release
from epochfence.clients.lazy_results import await_fully
from epochfence.clients.ledgers import EntryTooLargeError
from epochfence.clients.outcomes import Failed
from epochfence.clients.round_trip import CallRefusedError
from epochfence.errors import EpochfenceError, MisplacedError, UsageError
from epochfence.log.interface import TooLargeError
from epochfence.protocol.conventions.request_metadata import add_run_id
from epochfence.protocol.vocabulary import Reason
from epochfence.system.event_loops import find_running_loop

Value = TypeVar("Value")


class _BeforeFailedError(Exception):
    """The tool's `before` callback failed. `__cause__` is the original exception."""


_NOT_STARTED_ERRORS = (BusyError, KeyConflictError, OuterCallEndedError, _BeforeFailedError)


def serialize_before(tool: FencedTool, value: Any) -> dict[str, Any]:
    """Serialize the value returned by `before`. Raises UsageError if part of it would be omitted from the log."""
    json_value, shape, type_tag = tool.before_codec.serialize(value)
    if has_omitted_fields(shape):
        tool.warn_once("before= gave a secret or an excluded field, which is not stored: no undo could restore it")
        raise UsageError("the value of before= has a secret or an excluded field, which the log does not store")
    return {"value": json_value, "shape": shape, "kind": type_tag}


def _is_called_directly(tool: FencedTool, model_call: ModelToolCall | None) -> bool:
    """Whether the model asked for this very tool, say `book`, and not for a `plan_trip` that calls `book`."""
    return model_call is not None and model_call.tool is not None and model_call.tool.name == tool.name


class FencedCall:
    """One invocation of a fenced function. Must be created in the caller's context, which determines its identity.

    For a method, `instance` is its `self`, and `registered_instance` is the one passed to `Fence.open`. Raises
    UsageError if no identity can be derived.
    """

    def __init__(
        self,
        fence: FenceInterface,
        bridge: RuntimeBridge,
        tool: FencedTool,
        runtime_tool: Tool,
        arguments: dict[str, Any],
        *,
        instance: Any = UNSET,
        registered_instance: Any = UNSET,
    ) -> None:
        self._fence = fence
        self._bridge = bridge
        self.tool = tool
        self._runtime_tool = runtime_tool

        # The *site* is what encloses the call: a tool call of the model, another fenced tool, a step or a transaction.
        self._site = site = get_current_site()
        self._running_model_call = site.model_calls[-1] if site is not None and site.is_model_call else None
        model_call = None if self._running_model_call is None else self._running_model_call.call
        self.is_direct = _is_called_directly(tool, model_call)
        self._conversation = None if site is None else site.conversation()

        # What identifies the call, so that a retry is recognized.
        direct_call = model_call if self.is_direct else None
        self._arguments = CallArguments(
            tool,
            arguments,
            runtime_tool.name,
            instance=instance,
            # Unless this is true, a method's `self` becomes part of the call's identity.
            is_only_instance=self.is_direct or instance is registered_instance or tool.key is not None,
            model_arguments=None if direct_call is None else direct_call.arguments,
        )
        self._identity = resolve_identity(fence, self._arguments, site, direct_call)

        # How it runs, and how the result returns to the caller.
        self._tool_loop = find_running_loop()  # where an async tool runs. None means the fence's loop
        transaction = site.transaction if site is not None and site.parent_fence is fence else None
        key_id = self._identity.base_id if self._identity.is_key else ""
        self._waiter = CallWaiter(bridge, site, transaction, key_id=key_id, is_direct=self.is_direct)
        self.invocation = ToolInvocation(fence, bridge, tool, self._arguments, site, self._waiter.tracker)
        self.results = ResultConverter(bridge, self.invocation, self._waiter, model_call, is_direct=self.is_direct)

        # Register for step 5, which runs when the model's tool call ends.
        self.has_ended = False
        if self._running_model_call is not None:
            self._running_model_call.fenced_calls.append(self)
        warn_if_scope_ambiguous(bridge, tool, site)

    @property
    def is_abandoned(self) -> bool:
        """Whether the caller has stopped waiting for the result."""
        return self._waiter.is_abandoned

    @property
    def not_done(self) -> NotDone | None:
        return self.results.not_done

    async def run(self, run_tool: Callable[[ExecutionContext], Any]) -> CallResult:
        """Wait for the outcome. `run_tool` returns the serialized result. Raises NotDone and FenceAwayError."""
        resources = self._evaluate_option(self.tool.resource)
        if inspect.isawaitable(resources):
            with self._convert_option_errors("its resource="):
                resources = await resources
        request = self._build_request(run_tool, resources)
        with self._handle_wait_errors():
            return await self._bridge.run(partial(self._waiter.start_and_wait, self.tool.name, request), self.tool.name)

    def run_blocking(self, run_tool: Callable[[ExecutionContext], Any]) -> CallResult:
        resources = self._evaluate_option(self.tool.resource)
        if inspect.isawaitable(awaitable := resources):
            with self._convert_option_errors("its resource="):
                resources = self._bridge.run_blocking(lambda: _to_coroutine(awaitable), self.tool.name)
        request = self._build_request(run_tool, resources)
        self._tool_loop = None  # the caller's loop is about to be blocked
        with self._handle_wait_errors():
            return self._bridge.run_blocking(
                partial(self._waiter.start_and_wait, self.tool.name, request), self.tool.name
            )

    def submit(self, run_tool: Callable[[ExecutionContext], Any]) -> "Future[CallResult]":
        """Schedule `run` on the fence's loop, for a caller that is about to block its own event loop."""
        self._tool_loop = None
        return asyncio.run_coroutine_threadsafe(self.run(run_tool), self._bridge.owner.loop)

    def _evaluate_option(self, function: Callable[[dict[str, Any]], Any] | None) -> Any:
        if function is None:
            return None
        with self._convert_option_errors("its resource=" if function is self.tool.resource else "its labels="):
            return function(self._arguments.values)

    @contextmanager
    def _convert_option_errors(self, option: str) -> Iterator[None]:
        """Convert an exception from an option's callback, such as `resource`, to NotDone: the tool never started."""
        try:
            yield
        except Exception as error:
            if isinstance(error, (FenceAwayError, MisplacedError, *self.invocation.interrupt_types)):
                raise
            self.has_ended = True
            reason = self.results.record_option_failure(option, error)
            self.results.not_done = build_no_effect_error(self.tool.name, outcome=None, message=reason)
            raise self.results.not_done from error

    def _build_request(self, run_tool: Callable[[ExecutionContext], Any], resources: Any) -> Request:
        tool = self.tool
        site = self._site
        arguments = self._arguments
        if self._running_model_call is not None and self.is_direct and self._running_model_call.has_failed:
            raise UsageError(f"{tool.name} was not started: its call has ended, because something gave up waiting")
        resource_names = _to_resource_names(tool, resources)
        labels = self._evaluate_option(tool.labels) or {}
        if not isinstance(labels, Mapping):
            raise UsageError(f"{tool.name}: labels= must return a dict of strings, not a {type(labels).__name__}")
        run_attempt = partial(self._run_attempt, run_tool)
        request = Request(self._runtime_tool, arguments.body, run_attempt, self._identity, self._conversation)
        request.needs_thread = needs_thread(run_tool) or (tool.before is not None and needs_thread(tool.before))
        # The runtime first waits for aborted calls with these arguments, whose undo could remove the new effect.
        request.target = arguments.fingerprint.encode()
        request.resources = {format_key(name, "resource", arguments.hidden_texts) for name in resource_names}
        request.labels = {str(name): str(value) for name, value in labels.items()}
        request.before = None if tool.before is None else self._read_before
        if site is not None:
            self._inherit_from_site(request, site)
        return request

    def _inherit_from_site(self, request: Request, site: CallSite) -> None:
        """Link the request to the parent call, the agent run and the model's tool call that enclose it."""
        tool = self.tool
        request.parent = site.parent_execution if site.parent_fence is self._fence else None
        if site.parent_execution is not None and site.parent_fence is not self._fence:
            tool.warn_once("this tool is called within a call of another fence, and is not undone with that call")
        # The note is stored with the call, so that the call can later be matched to the chat history.
        request.metadata = site.register_request(tool.name, is_direct=self.is_direct)
        # An *exclusive* agent run may start tools only while it is its conversation's newest. The runtime can check
        # that only if the run was recorded in this fence's log.
        if (agent_run := site.exclusive_run) and agent_run.has_begun_in(self._bridge.runtime.log):
            request.exclusive_run = agent_run
            if agent_run.conversation == self._conversation:
                request.metadata = add_run_id(request.metadata, agent_run.id)
        if site.model_calls:
            request.undo_if_cancelled = site.model_calls[-1].call.undo_if_cancelled and not self._outlives_caller

    @property
    def _outlives_caller(self) -> bool:
        """Whether the call continues when the framework stops waiting.

        A tool with `in_doubt="finish"` prefers completing to being undone. That is only safe if the model can still get
        the result: later in the conversation, or by repeating the call with the same `key=` value.
        """
        return self._runtime_tool.recovers_forward and (self._conversation is not None or self._identity.is_key)

    async def _run_attempt(self, run_tool: Callable[[ExecutionContext], Any], call: ExecutionContext) -> bytes:
        """Run the tool once. The runtime limits its threads with slots, so keep the slot only while using a thread."""
        slot = call.execution.slot
        if slot is None or not needs_thread(run_tool):
            # Any slot was only needed for `before`.
            call.execution.release_slot()
            return await self._run_in_caller_context(run_tool, call)
        with slot:
            return await self._run_in_caller_context(with_early_slot_release(run_tool, slot), call)

    async def _run_in_caller_context(self, function: Callable[[Any], Any], argument: Any) -> bytes:
        """Run an async function on the caller's loop, or a sync one in a thread, with the caller's contextvars."""
        try:
            if self._tool_loop is not None and self._tool_loop is not self._bridge.owner.loop:
                return await LoopBoundFunction(function, self._tool_loop)(argument) or b""
            outcome = await run_and_capture(function, argument)
            if outcome.error is not None:
                raise outcome.error
        except BaseException as error:
            self.invocation.withhold_sensitive_message(error)
            raise
        return outcome.payload or b""

    async def _read_before(self) -> bytes:
        before = self.tool.before
        assert before is not None
        serialize = partial(serialize_before, self.tool)

        async def await_and_serialize(value: Awaitable[Any]) -> dict[str, Any]:
            return serialize(await await_fully(value))

        def read_sync(values: dict[str, Any]) -> Any:
            value = before(values)
            return await_and_serialize(value) if inspect.isawaitable(value) else serialize(value)

        async def read_async(values: dict[str, Any]) -> dict[str, Any]:
            return await await_and_serialize(before(values))

        read = read_async if inspect.iscoroutinefunction(before) else read_sync
        try:
            return await self._run_in_caller_context(read, self._arguments.values)
        except Exception as error:
            raise _BeforeFailedError from error

    @contextmanager
    def _handle_wait_errors(self) -> Iterator[None]:
        """Convert failures to start the call into NotDone, and abandon the call if the wait is interrupted."""
        self._waiter.watch_step()  # cancelling an enclosing `fence.step(on_cancel="undo")` now aborts the call
        try:
            yield
        except (*_NOT_STARTED_ERRORS, CallRefusedError, TooLargeError) as error:
            if isinstance(error, CallRefusedError) and error.reason is not Reason.OVERSIZED:
                raise
            cause = error.__cause__ if isinstance(error, _BeforeFailedError) and error.__cause__ else error
            self.results.not_done = self._build_not_started_error(error, cause)
            raise self.results.not_done from cause
        except EpochfenceError:
            raise
        except BaseException:
            # Cancellation, or an exception raised by a signal handler in the waiting thread.
            self._waiter.abandon()
            raise
        finally:
            self.has_ended = not self.is_abandoned
            self._waiter.unwatch_step()

    def _build_not_started_error(self, error: Exception, cause: BaseException) -> NotDone:
        if isinstance(error, _BeforeFailedError) and error.__cause__:
            reason = self.results.record_option_failure("its before=", cause)
        elif isinstance(error, CallRefusedError | TooLargeError):
            subject = "the old state is" if isinstance(error, EntryTooLargeError) else "its arguments are"
            reason = f"{subject} too large"
        else:
            reason = str(error)
        # "Busy" invites a retry, but an earlier call with this key that is partly rolled back may never free the key.
        if isinstance(error, BusyError) and not isinstance(error, TakenBackInPartError):
            return build_busy_error(self.tool.name, reason)
        return build_no_effect_error(self.tool.name, outcome=None, message=reason)

    async def roll_back(self) -> NotDone | None:
        """End a call whose result cannot be delivered. Return the error for the model, or None if it had no effect."""
        return await self._bridge.run(self._roll_back, self.tool.name)

    def roll_back_blocking(self) -> NotDone | None:
        return self._bridge.run_blocking(self._roll_back, self.tool.name)

    async def _roll_back(self) -> NotDone | None:
        waiter = self._waiter
        waiter.is_abandoned = True
        call_result = None
        if waiter.runtime_call is not None:
            runtime = self._bridge.runtime
            end_call = runtime.stop_waiting if self._outlives_caller else runtime.abort_or_undo
            with suppress(*_NOT_STARTED_ERRORS, SupersededError):
                call_result = await end_call(waiter.runtime_call)
        if call_result is None or isinstance(call_result.outcome, Failed):  # never started, or had no effect
            return None
        if isinstance(waiter.runtime_call, Started):
            # The wait never completed, so it has not set the details that choose the wording for the model.
            waiter.advice_inputs = replace(waiter.runtime_call.call.advice_inputs, is_cancelled_by_framework=True)
        return self.results.build_failure(call_result, self.invocation.error)


def _to_resource_names(tool: FencedTool, resources: Any) -> list[Any]:
    """Normalize what the `resource` callback returned: the names to lock while the tool runs."""
    if resources is None:
        resource_names = []
    elif isinstance(resources, list | set | frozenset | tuple):
        resource_names = list(resources)
    else:
        resource_names = [resources]
    if any(name is None or name == "" for name in resource_names):
        raise UsageError(
            f"{tool.name}: resource= returned None or an empty name. Return a non-empty string for each resource"
        )
    return resource_names


async def _to_coroutine(value: Awaitable[Value]) -> Value:
    return await value
