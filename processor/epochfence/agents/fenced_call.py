"""Turn one invocation of a `@fenced` Python function into a request to the call runtime.

When an agent calls `book(seat=12)`, the function must not simply run. The runtime first logs the call, so that a retry
gets the stored result and a timeout triggers the undo. But the runtime works with bytes, on the fence's event loop,
while the caller has Python values and may be on another thread or loop. `FencedCall` connects the two:

1. `Fence` creates it in the caller's context, from which it derives the call's identity.
2. `Fence` calls `run` (or `run_blocking`, or `submit`), which builds the request and waits for its outcome.
3. Unless the call is a duplicate, the runtime executes the function through `AttemptRunner`.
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

from epochfence.agents.attempt_runner import AttemptRunner, BeforeFailedError
from epochfence.agents.call_waiter import CallWaiter
from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.history.model_messages import FenceAwayError, NotDone, build_busy_error, build_no_effect_error
from epochfence.agents.identity.call_identity import resolve_identity
from epochfence.agents.identity.key_text import format_key
from epochfence.agents.option_hints import format_example
from epochfence.agents.result_conversion import ResultConverter
from epochfence.agents.scope.call_sites import CallSite, ModelCall, get_current_site
from epochfence.agents.scope.host_warnings import warn_if_scope_ambiguous
from epochfence.agents.tool_invocation import ToolInvocation
from epochfence.agents.tool_options import UNSET, FencedTool, FenceInterface
from epochfence.agents.values.arguments import CallArguments
from epochfence.calls import BusyError, OuterCallEndedError, Request, Tool
from epochfence.calls.exclusive_runs import SupersededError
from epochfence.calls.key_conflicts import KeyConflictError
from epochfence.calls.request import CallResult
from epochfence.calls.rollback import TakenBackInPartError
from epochfence.calls.run_state import ExecutionContext
from epochfence.calls.runtime import Started
from epochfence.clients.function_runner import needs_thread
from epochfence.clients.ledgers import EntryTooLargeError
from epochfence.clients.outcomes import Failed
from epochfence.clients.round_trip import CallRefusedError
from epochfence.errors import EpochfenceError, MisplacedError, UsageError
from epochfence.log.interface import TooLargeError
from epochfence.protocol.conventions.request_metadata import add_run_id
from epochfence.protocol.vocabulary import Reason
from epochfence.system.event_loops import find_running_loop

Value = TypeVar("Value")

ToolBody = Callable[[ExecutionContext], Any]
"""Calls the user's function, and returns its serialized result."""


_NOT_STARTED_ERRORS = (BusyError, KeyConflictError, OuterCallEndedError, BeforeFailedError)


def _is_called_directly(tool: FencedTool, model_call: ModelCall | None) -> bool:
    """Whether the model asked for this very tool, say `book`, and not for a `plan_trip` that calls `book`."""
    return model_call is not None and model_call.tool is not None and model_call.tool.name == tool.name


class FencedCall:
    """One invocation of a fenced function. Must be created in the caller's context, which determines its identity.

    `tool` holds the function and its `@fenced` options. `runtime_tool` is the same tool as registered with the runtime.
    `bridge` submits work to the fence's event loop. For a method, `instance` is its `self`, and `registered_instance`
    is the object passed to `Fence.open`. Raises UsageError if no identity can be derived.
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
        # Both are None unless the innermost of these is a tool call of the model.
        self._running_model_call = site.model_calls[-1] if site is not None and site.is_model_call else None
        model_call = None if self._running_model_call is None else self._running_model_call.call
        self.is_direct = _is_called_directly(tool, model_call)
        self._conversation = None if site is None else site.conversation()

        # What identifies the call, so that a retry is recognized. A method's `self` is not needed for that if the
        # model's request or a `key=` identifies the call, or if it is the one registered object.
        identity_ignores_self = self.is_direct or instance is registered_instance or tool.key is not None
        self._arguments = CallArguments(
            tool,
            arguments,
            runtime_tool.name,
            instance=instance,
            is_only_instance=identity_ignores_self,
            model_arguments=model_call.arguments if model_call is not None and self.is_direct else None,
        )
        self._identity = resolve_identity(fence, self._arguments, site, model_call if self.is_direct else None)

        # `_waiter` starts the call and awaits it. `_runner` picks the loop or thread on which `invocation` calls the
        # function. `results` converts the outcome, and holds the error for the model.
        transaction = site.transaction if site is not None and site.parent_fence is fence else None
        key_id = self._identity.first_id if self._identity.is_key else ""  # shared by calls with an equal `key=`
        self._waiter = CallWaiter(bridge, site, transaction, key_id=key_id, is_direct=self.is_direct)
        self.invocation = ToolInvocation(fence, bridge, tool, self._arguments, site, self._waiter.tracker)
        self._runner = AttemptRunner(tool, self.invocation, bridge.owner.loop, caller_loop=find_running_loop())
        self.results = ResultConverter(bridge, self.invocation, self._waiter, model_call, is_direct=self.is_direct)

        # Register, so that `Fence` can roll this call back if the model's tool call fails.
        self.has_ended = False
        if self._running_model_call is not None:
            self._running_model_call.fenced_calls.append(self)
        warn_if_scope_ambiguous(bridge, tool, site)

    @property
    def is_abandoned(self) -> bool:
        """Whether the caller has stopped waiting for the result."""
        return self._waiter.is_abandoned

    @property
    def error_for_model(self) -> NotDone | None:
        return self.results.error_for_model

    async def run(self, tool_body: ToolBody) -> CallResult:
        """Wait for the outcome. Raises NotDone if the call cannot start, and FenceAwayError if the log is down."""
        resources = self._evaluate_option(self.tool.resource)
        if inspect.isawaitable(resources):
            with self._convert_option_errors("resource"):
                resources = await resources
        request = self._build_request(tool_body, resources)
        with self._handle_wait_errors():
            return await self._bridge.run(partial(self._waiter.start_and_wait, self.tool.name, request), self.tool.name)

    def run_blocking(self, tool_body: ToolBody) -> CallResult:
        resources = self._evaluate_option(self.tool.resource)
        if inspect.isawaitable(awaitable := resources):
            with self._convert_option_errors("resource"):
                resources = self._bridge.run_blocking(lambda: _to_coroutine(awaitable), self.tool.name)
        request = self._build_request(tool_body, resources)
        self._runner.caller_loop = None  # the caller's loop is about to be blocked
        with self._handle_wait_errors():
            return self._bridge.run_blocking(
                partial(self._waiter.start_and_wait, self.tool.name, request), self.tool.name
            )

    def submit(self, tool_body: ToolBody) -> "Future[CallResult]":
        """Schedule `run` on the fence's loop, for a caller that is about to block its own event loop."""
        self._runner.caller_loop = None
        return asyncio.run_coroutine_threadsafe(self.run(tool_body), self._bridge.owner.loop)

    def _evaluate_option(self, function: Callable[[dict[str, Any]], Any] | None) -> Any:
        if function is None:
            return None
        with self._convert_option_errors("resource" if function is self.tool.resource else "labels"):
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
            self.results.error_for_model = build_no_effect_error(self.tool.name, outcome=None, message=reason)
            raise self.results.error_for_model from error

    def _build_request(self, tool_body: ToolBody, resources: Any) -> Request:
        tool = self.tool
        site = self._site
        arguments = self._arguments
        has_framework_failed = self._running_model_call is not None and self._running_model_call.has_failed
        if self.is_direct and has_framework_failed:
            raise UsageError(f"{tool.name} was not started: its call has ended, because something gave up waiting")
        resource_names = _to_resource_names(tool, resources)
        labels = self._evaluate_option(tool.labels) or {}
        if not isinstance(labels, Mapping):
            error = UsageError(f"{tool.name}: labels= must return a dict of strings, not a {type(labels).__name__}")
            error.add_note(format_example("labels"))
            raise error
        run_attempt = partial(self._runner.run_attempt, tool_body)
        request = Request(self._runtime_tool, arguments.body, run_attempt, self._identity, self._conversation)
        request.needs_thread = needs_thread(tool_body) or (tool.before is not None and needs_thread(tool.before))
        # The runtime first waits for aborted calls with an equal `target`, whose undo could remove the new effect.
        request.target = arguments.fingerprint.encode()
        request.resources = {format_key(name, "resource", arguments.unlogged_texts) for name in resource_names}
        request.labels = {str(name): str(value) for name, value in labels.items()}
        request.before = None if tool.before is None else self._runner.read_before
        if site is not None:
            _link_to_site(request, site, self._fence, self._bridge, tool, is_direct=self.is_direct)
            if site.model_calls:
                request.undo_if_cancelled = site.model_calls[-1].call.undo_if_cancelled and not self._outlives_caller
        return request

    @property
    def _outlives_caller(self) -> bool:
        """Whether the call continues when the framework stops waiting.

        A tool with forward recovery prefers completing to being undone. That is only safe if the model can still get
        the result: later in the conversation, or by repeating the call with the same `key=` value.
        """
        return self._runtime_tool.finishes and (self._conversation is not None or self._identity.is_key)

    @contextmanager
    def _handle_wait_errors(self) -> Iterator[None]:
        """Convert failures to start the call into NotDone, and abandon the call if the wait is interrupted."""
        self._waiter.watch_step()  # cancelling an enclosing `fence.step(on_cancel="undo")` now aborts the call
        try:
            yield
        except (*_NOT_STARTED_ERRORS, CallRefusedError, TooLargeError) as error:
            if isinstance(error, CallRefusedError) and error.reason is not Reason.OVERSIZED:
                raise
            cause = error.__cause__ if isinstance(error, BeforeFailedError) and error.__cause__ else error
            self.results.error_for_model = self._build_not_started_error(error, cause)
            raise self.results.error_for_model from cause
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
        if isinstance(error, BeforeFailedError) and error.__cause__:
            reason = self.results.record_option_failure("before", cause)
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
        if waiter.handle_or_result is not None:
            runtime = self._bridge.runtime
            end_call = runtime.stop_waiting if self._outlives_caller else runtime.take_back
            with suppress(*_NOT_STARTED_ERRORS, SupersededError):
                call_result = await end_call(waiter.handle_or_result)
        if call_result is None or isinstance(call_result.outcome, Failed):  # never started, or had no effect
            return None
        if isinstance(waiter.handle_or_result, Started):
            # `build_failure` words its message from `advice_inputs`, which only a completed wait would have set.
            waiter.advice_inputs = replace(waiter.handle_or_result.call.advice_inputs, is_cancelled_by_framework=True)
        return self.results.build_failure(call_result, self.invocation.error)


async def _to_coroutine(value: Awaitable[Value]) -> Value:
    return await value


def _link_to_site(
    request: Request, site: CallSite, fence: FenceInterface, bridge: RuntimeBridge, tool: FencedTool, *, is_direct: bool
) -> None:
    """Link the request to the parent call, the agent run and the model's tool call that enclose it (its `site`).

    `is_direct` means that the model itself requested `tool`.
    """
    request.outer = site.parent_execution if site.parent_fence is fence else None
    if site.parent_execution is not None and site.parent_fence is not fence:
        tool.warn_once("this tool is called within a call of another fence, and is not undone with that call")
    # The metadata is stored with the call, so that the call can later be matched to the chat history.
    request.note = site.register_request(tool.name, is_direct=is_direct)
    # An *exclusive* agent run may start tools only while it is its conversation's newest. The runtime can check
    # that only if the run was recorded in this fence's log.
    if (agent_run := site.exclusive_run) and agent_run.has_begun_in(bridge.runtime.log):
        request.exclusive_run = agent_run
        if agent_run.conversation == request.conversation:
            request.note = add_run_id(request.note, agent_run.id)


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
