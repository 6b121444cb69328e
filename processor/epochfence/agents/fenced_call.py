"""Translate one call of a `@fenced` function between Python values and the byte-oriented call runtime.

`Fence` creates a `FencedCall` per invocation and uses it in three steps:

1. `build_body` wraps the tool's function so that it returns a serialized result.
2. `run` submits the request. The runtime may run the body once, several times, or (for a duplicate) not at all.
3. `get_result` turns the outcome (`Ended`) into a return value or an exception, usually `NotDone`.

A call is *direct* if the model requested this very tool, and *abandoned* once its caller will no longer receive the
result. An *interrupt* (stored as "asks") is what a tool raises or returns to request user input before it has any
effect. *Unlogged* values are arguments that must never reach the log.
"""

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, NoReturn, TypeVar

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.history.model_messages import (
    FenceAwayError,
    NotDone,
    build_aborted_error,
    build_busy_error,
    build_no_effect_error,
    build_result_lost_error,
)
from epochfence.agents.identity.call_identity import get_call_fingerprint, resolve_identity, warn_key_conflict
from epochfence.agents.identity.changed_tools import ToolChangedError
from epochfence.agents.identity.key_text import format_key
from epochfence.agents.scope import call_sites
from epochfence.agents.scope.awaiters import WaiterTracker, get_running_future, get_thread_future, is_waiter_cancelled
from epochfence.agents.scope.host_warnings import warn_if_scope_ambiguous
from epochfence.agents.tool_errors.masking import Mask, collect_secret_fragments, is_client
from epochfence.agents.tool_errors.stored_errors import deserialize_error, format_error_for_model, serialize_error
from epochfence.agents.tool_errors.summaries import summarize_error
from epochfence.agents.tool_options import UNSET, FencedTool, FenceInterface
from epochfence.agents.values.answers import (
    AWAITED,
    CONVERTED,
    NOT_STORED,
    TOO_LARGE_PAYLOAD,
    AnswerNotStoredError,
    mark_awaited,
    serialize_result,
)
from epochfence.agents.values.arguments import CallArguments
from epochfence.agents.values.serialization import (
    StoredValue,
    ValueChangedError,
    decode_bytes,
    has_omitted_fields,
)
from epochfence.calls import BusyError, Calls, Ended, OuterCallEndedError, Request, RunningCall, Tool
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.exclusive_runs import SupersededError
from epochfence.calls.key_conflicts import KeyConflict, KeyConflictError
from epochfence.calls.rollback import TakenBackInPartError
from epochfence.calls.run_state import Run
from epochfence.calls.runtime import Started
from epochfence.calls.transactions import NestedCall
from epochfence.clients.function_runner import (
    LoopBoundFunction,
    NoEffect,
    needs_thread,
    run_and_capture,
    should_record_messages,
    with_early_slot_release,
)
from epochfence.clients.lazy_results import await_fully, require_has_run, to_sync_bool
from epochfence.clients.ledgers import EntryTooLargeError
from epochfence.clients.outcomes import Committed, Compensating, Failed
from epochfence.clients.round_trip import CallRefusedError
from epochfence.clients.tool_errors.messages import withhold_message
from epochfence.errors import EpochfenceError, MisplacedError, UsageError
from epochfence.log.interface import TooLargeError
from epochfence.protocol.conventions.no_effect import NOT_STARTED_PAYLOAD
from epochfence.protocol.conventions.request_metadata import add_run_id
from epochfence.protocol.vocabulary import Reason
from epochfence.system.event_loops import find_running_loop

Value = TypeVar("Value")

_WORKER_THREAD_WARNING = (
    "runs in another thread, so that its caller can give it up. It is outside of its caller's database transaction: "
    "call it before or after transaction.atomic()"
)


class _BeforeFailedError(Exception):
    """The tool's `before` callback failed. `__cause__` is the original exception."""


def serialize_before(tool: FencedTool, value: Any) -> dict[str, Any]:
    """Serialize the value returned by `before`. Raises UsageError if part of it would be omitted from the log."""
    json_value, shape, type_tag = tool.form_of_before.serialize(value)
    if has_omitted_fields(shape):
        tool.warn_once("before= gave a secret or an excluded field, which is not stored: no undo could restore it")
        raise UsageError("the value of before= has a secret or an excluded field, which the log does not store")
    return {"value": json_value, "shape": shape, "kind": type_tag}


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
        self._site = site = call_sites.get_current_site()
        self._enclosing_model_call = site.model_calls[-1] if site is not None and site.is_model_call else None
        model_call = None
        if self._enclosing_model_call is not None:
            model_call = self._enclosing_model_call.call
        self.is_direct = model_call is not None and model_call.tool is not None and model_call.tool.name == tool.name
        self._direct_model_call = model_call if self.is_direct else None
        self._interrupt_types: tuple[type, ...] = ()
        if site is not None:
            self._interrupt_types = tuple(
                interrupt for enclosing in site.model_calls for interrupt in enclosing.call.asks
            )
        self._conversation = None if site is None else site.conversation()
        model_arguments = None
        if self._direct_model_call is not None:
            model_arguments = self._direct_model_call.arguments
        is_unambiguous = self.is_direct or instance is registered_instance or tool.key is not None
        self._arguments = CallArguments(
            tool,
            arguments,
            runtime_tool.name,
            instance=instance,
            is_only_instance=is_unambiguous,
            model_arguments=model_arguments,
        )
        self._identity = resolve_identity(fence, self._arguments, site, self._direct_model_call)
        self._caller_loop = find_running_loop()
        self._runtime_call: Started | Ended | None = None
        """Replaced by the result on completion, to break the reference cycle through the request."""
        self.return_value: Any = UNSET
        self.error: BaseException | None = None
        """Like `return_value`, set only if this invocation ran the function."""
        self._success_payload: bytes | None = None
        """`return_value` serialized, if it is a success. The log may still accept a different attempt's result."""
        self._declared_error: BaseException | None = None
        """An exception covered by `no_effect`. The caller receives it instead of NotDone."""
        self._was_awaitable = False
        self._key_conflict: KeyConflict | None = None
        self._advice_inputs = AdviceInputs()
        self._run: Run | None = None
        self.not_done: NotDone | None = None
        self.is_abandoned = self.has_ended = False
        self._transaction = site.transaction if site is not None and site.parent_fence is fence else None
        self._transaction_entry: NestedCall | None = None
        self._thread_future = None if self._transaction is None else get_thread_future()
        self._waiter_tracker = self._create_waiter_tracker()
        self._is_waiting = False
        if self._identity.is_key:
            self._key_id = self._identity.first_id
        else:
            self._key_id = ""
        if self._enclosing_model_call is not None:
            self._enclosing_model_call.fenced_calls.append(self)
        warn_if_scope_ambiguous(bridge, tool, site)

    def _create_waiter_tracker(self) -> WaiterTracker | None:
        """Track whether a transaction block is still waiting for a call that it made in another task or thread.

        Not needed inside a model's tool call, where the framework handles the result.
        """
        if self._transaction is None or self._enclosing_model_call is not None:
            return None
        caller_future = get_running_future()
        if caller_future is None or caller_future is self._transaction.future_of_block:
            return None
        tracker = WaiterTracker(caller_future, self._transaction.future_of_block)
        tracker.snapshot()
        return tracker

    # ---- submitting the request --------------------------------------------------------------------------------------

    async def run(self, body: Callable[[RunningCall], Any]) -> Ended:
        """Run the call to completion. `body` returns the serialized result. Raises NotDone and FenceAwayError."""
        resources = self._evaluate_option(self.tool.resource)
        if inspect.isawaitable(resources):
            with self._convert_option_errors("its resource="):
                resources = await resources
        request = self._build_request(body, resources)
        with self._handle_wait_errors():
            return await self._bridge.run(lambda: self._start_and_wait(request), self.tool.name)

    def run_blocking(self, body: Callable[[RunningCall], Any]) -> Ended:
        """Blocking version of `run`."""
        resources = self._evaluate_option(self.tool.resource)
        if inspect.isawaitable(awaitable := resources):
            with self._convert_option_errors("its resource="):
                resources = self._bridge.run_blocking(lambda: _to_coroutine(awaitable), self.tool.name)
        self._caller_loop, request = None, self._build_request(body, resources)
        with self._handle_wait_errors():
            return self._bridge.run_blocking(lambda: self._start_and_wait(request), self.tool.name)

    def submit(self, body: Callable[[RunningCall], Any]) -> "Future[Ended]":
        """Schedule `run` on the fence's loop, for a caller that is about to block its own event loop."""
        self._caller_loop = None
        return asyncio.run_coroutine_threadsafe(self.run(body), self._bridge.owner.loop)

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
            if isinstance(error, (FenceAwayError, MisplacedError, *self._interrupt_types)):
                raise
            self.has_ended = True
            self.not_done = build_no_effect_error(self.tool.name, None, self._record_option_failure(option, error))
            raise self.not_done from error

    def _record_option_failure(self, option: str, error: BaseException) -> str:
        """Return the reason to show the model. It includes the error's message only if `no_effect` covers it."""
        self._withhold_sensitive_message(error)
        if not self.tool.declared_errors.covers(error):
            return f"{option} failed ({type(error).__name__})"
        self._declared_error = error
        return self._arguments.redact(format_error_for_model(error))

    def _withhold_sensitive_message(self, error: BaseException) -> None:
        """Keep the error's message out of the log if this call, a parent or a nested call has unlogged values."""
        if unlogged := self._collect_unlogged_values():
            withhold_message(error, only_clients=all(map(is_client, unlogged)))

    def _collect_unlogged_values(self) -> list[Any]:
        runs = [] if self._run is None else self._run.chain
        return [*self._arguments.unlogged_values, *(value for run in runs for value in run.unlogged_arguments.values())]

    def _build_request(self, body: Callable[[RunningCall], Any], resources: Any) -> Request:
        tool = self.tool
        site = self._site
        arguments = self._arguments
        if self._enclosing_model_call is not None and self.is_direct and self._enclosing_model_call.has_failed:
            raise UsageError(f"{tool.name} was not started: its call has ended, because something gave up waiting")
        if resources is None:
            resource_names = []
        elif isinstance(resources, list | set | frozenset | tuple):
            resource_names = list(resources)
        else:
            resource_names = [resources]
        if any(name is None or name == "" for name in resource_names):
            raise UsageError(f"{tool.name}: its resource= gave an empty name")
        labels = self._evaluate_option(tool.labels) or {}
        if not isinstance(labels, Mapping):
            raise UsageError(f"{tool.name}: its labels= must give a dict of texts, not a {type(labels).__name__}")
        request = Request(
            self._runtime_tool, arguments.body, partial(self._run_attempt, body), self._identity, self._conversation
        )
        request.needs_thread = needs_thread(body) or (tool.before is not None and needs_thread(tool.before))
        request.target = arguments.fingerprint.encode()
        request.resources = {format_key(name, "resource", arguments.hidden_texts) for name in resource_names}
        request.labels = {str(name): str(value) for name, value in labels.items()}
        request.before = None if tool.before is None else self._read_before
        if site is not None:
            request.outer = site.parent_run if site.parent_fence is self._fence else None
            if request.outer is not site.parent_run:
                tool.warn_once("this tool is called within a call of another fence, and is not undone with that call")
            request.note = site.register_request(tool.name, is_direct=self.is_direct)
            if (run := site.exclusive_run) and run.has_begun_in(self._bridge.runtime.log):
                request.exclusive_run = run
                if run.conversation == self._conversation:
                    request.note = add_run_id(request.note, run.id)
            if site.model_calls:
                request.undo_if_cancelled = site.model_calls[-1].call.undo_if_cancelled and not self._outlives_caller
        return request

    @property
    def _outlives_caller(self) -> bool:
        """Whether to finish the call rather than abort it when the framework stops waiting.

        That requires a conversation or a key, through which the result can still reach the model.
        """
        return self._runtime_tool.finishes and (self._conversation is not None or self._identity.is_key)

    async def _run_attempt(self, body: Callable[[RunningCall], Any], call: RunningCall) -> bytes:
        """Run the tool once, holding its concurrency slot only while it occupies a thread."""
        slot = call.run.slot
        if slot is None or not needs_thread(body):
            # Any slot was only needed for `before`.
            call.run.release_slot()
            return await self._run_in_caller_context(body, call)
        with slot:
            return await self._run_in_caller_context(with_early_slot_release(body, slot), call)

    async def _run_in_caller_context(self, function: Callable[[Any], Any], argument: Any) -> bytes:
        """Run an async function on the caller's loop, or a sync one in a thread, with the caller's contextvars."""
        try:
            if self._caller_loop is not None and self._caller_loop is not self._bridge.owner.loop:
                return await LoopBoundFunction(function, self._caller_loop)(argument) or b""
            outcome = await run_and_capture(function, argument)
            if outcome.error is not None:
                raise outcome.error
        except BaseException as error:
            self._withhold_sensitive_message(error)
            raise
        return outcome.payload or b""

    async def _read_before(self) -> bytes:
        before = self.tool.before
        assert before is not None
        serialize = partial(serialize_before, self.tool)

        async def await_and_serialize(value: Awaitable[Any]) -> dict[str, Any]:
            return serialize(await await_fully(value))

        def read_sync(values: dict[str, Any]) -> Any:
            if inspect.isawaitable(value := before(values)):
                return await_and_serialize(value)
            return serialize(value)

        async def read_async(values: dict[str, Any]) -> dict[str, Any]:
            return await await_and_serialize(before(values))

        try:
            return await self._run_in_caller_context(
                read_async if inspect.iscoroutinefunction(before) else read_sync, self._arguments.values
            )
        except Exception as error:
            raise _BeforeFailedError from error

    async def _start_and_wait(self, request: Request) -> Ended:
        """Start the call, add it to the enclosing transaction, and await its outcome. Runs on the fence's loop."""
        runtime = self._bridge.runtime
        waiters_by_key = self._bridge.waiters_by_key
        if self._transaction is not None:
            await self._transaction.until_calls_may_start()
        if self.is_abandoned:
            raise OuterCallEndedError
        if request.exclusive_run is not None:
            request.exclusive_run.raise_if_superseded()
        self._runtime_call = started = runtime.start(request)
        if self._transaction is not None:
            self._transaction_entry = NestedCall(
                self.tool.name, started.task, partial(_roll_back_in_transaction, runtime, started)
            )
            self._transaction.add(self._transaction_entry)
            if self._thread_future is not None:
                self._transaction.checks_of_callers.add(self._abandon_if_waiter_cancelled)
        waiters_by_key[self._key_id] += 1
        self._is_waiting = True
        try:
            self._runtime_call = await self._bridge.step_outcomes.wait(runtime, started)
            self._key_conflict = started.call.conflict
            self._advice_inputs = started.call.advice_inputs
        finally:
            self._is_waiting = False
            waiters_by_key[self._key_id] -= 1
            if not waiters_by_key[self._key_id]:
                del waiters_by_key[self._key_id]
            if not started.task.done():
                self._abandon_in_transaction()
            if (
                self._transaction_entry is not None
                and self._waiter_tracker is not None
                and self._waiter_tracker.has_lost_waiter()
            ):
                self._transaction_entry.is_left_running = True
            if self._transaction is not None:
                self._transaction.checks_of_callers.discard(self._abandon_if_waiter_cancelled)
                self._abandon_if_waiter_cancelled()
        return self._runtime_call

    def _abandon_if_waiter_cancelled(self) -> None:
        """Abandon the call if its thread is no longer awaited, e.g. after `wait_for(to_thread(f))` timed out."""
        if self._thread_future is not None and is_waiter_cancelled(self._thread_future):
            self._abandon_in_transaction()

    @property
    def _has_other_callers(self) -> bool:
        # The count includes this caller (True == 1) while it is waiting.
        return bool(self._key_id) and self._bridge.waiters_by_key[self._key_id] > self._is_waiting

    def _abandon_if_finished(self) -> None:
        if self._transaction_entry is not None and self._transaction_entry.task.done():
            self._abandon_in_transaction()

    def _abandon_in_transaction(self) -> None:
        """Notify the transaction that the caller will not receive the result. Must run on the fence's loop."""
        entry = self._transaction_entry
        self._transaction_entry = None
        if self._transaction is None or entry is None or self._has_other_callers:
            return
        self._transaction.abandon(entry, may_be_repeated=self.is_direct)

    @contextmanager
    def _handle_wait_errors(self) -> Iterator[None]:
        """Convert failures to start the call into NotDone, and abandon the call if the wait is interrupted."""
        abort_callbacks = None
        if self._site is not None:
            abort_callbacks = self._site.abort_callbacks
        if abort_callbacks is not None:
            abort_callbacks.add(self._schedule_abort)
        try:
            yield
        except (
            BusyError,
            KeyConflictError,
            OuterCallEndedError,
            _BeforeFailedError,
            CallRefusedError,
            TooLargeError,
        ) as error:
            if isinstance(error, CallRefusedError) and error.reason is not Reason.OVERSIZED:
                raise
            cause = error.__cause__ if isinstance(error, _BeforeFailedError) and error.__cause__ else error
            if cause is not error:
                reason = self._record_option_failure("its before=", cause)
            elif isinstance(error, CallRefusedError | TooLargeError):
                reason = (
                    f"{'the old state is' if isinstance(error, EntryTooLargeError) else 'its arguments are'} too large"
                )
            else:
                reason = str(error)
            is_busy = isinstance(error, BusyError) and not isinstance(error, TakenBackInPartError)
            self.not_done = (
                build_busy_error(self.tool.name, reason)
                if is_busy
                else build_no_effect_error(self.tool.name, None, reason)
            )
            raise self.not_done from cause
        except EpochfenceError:
            raise
        except BaseException:
            # Cancellation, or an exception raised by a signal handler in the waiting thread.
            self._abandon()
            raise
        finally:
            self.has_ended = not self.is_abandoned
            if abort_callbacks is not None:
                abort_callbacks.discard(self._schedule_abort)

    def _abandon(self) -> None:
        """Handle a caller that stopped waiting. Inside a transaction or `on_cancel="undo"`, this rolls back."""
        self.is_abandoned = True
        if self._site is not None and self._site.abort_callbacks is not None:
            self._schedule_abort()
        if self._transaction is not None:
            # The call may already have finished on the fence's loop, with its result still in transit to the caller.
            self._bridge.call_soon(self._abandon_if_finished)

    def _schedule_abort(self) -> None:
        """Abort the call for `on_cancel="undo"`. Thread-safe."""
        self.is_abandoned = True
        self._bridge.call_soon(self._abort)

    def _abort(self) -> None:
        if self._runtime_call is not None and not self._has_other_callers:
            self._bridge.runtime.take_back_later(self._runtime_call)

    # ---- running the tool --------------------------------------------------------------------------------------------

    def enter_tool_site(self, call: RunningCall) -> AbstractContextManager[None]:
        """Return a context manager in which other fenced calls become nested calls of this one."""
        return call_sites.enter_site(self._start_attempt(call))

    def _start_attempt(self, call: RunningCall) -> call_sites.CallSite:
        """Record the start of an attempt, and return the call site for its nested calls."""
        if self._waiter_tracker is not None:
            # A thread may have made the call before the transaction block started waiting for it.
            self._waiter_tracker.snapshot()
        self._run = call.run
        for value in self._arguments.unlogged_values:
            for run in call.run.chain:
                run.unlogged_arguments[id(value)] = value
        is_new_run = call.run.is_later_run
        return call_sites.create_tool_site(self._fence, call, self.tool.name, self._site, is_rerun=is_new_run)

    def build_body(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[RunningCall], Any]:
        """Return the callback that the runtime invokes per attempt. It runs the tool and serializes the result."""

        async def async_body(call: RunningCall) -> bytes:
            _require_not_aborted(call)
            bound = self._bind_arguments(args, kwargs)
            with self._classify_tool_errors(), self.enter_tool_site(call):
                value = self._materialize(await await_fully(bound()))
            return self._serialize_return_value(value)

        async def finish_awaitable(awaitable: Awaitable[Any], site: call_sites.CallSite) -> bytes:
            with self._classify_tool_errors(), call_sites.enter_site(site):
                value = self._materialize(await await_fully(awaitable))
            return self._serialize_return_value(value, was_awaitable=True)

        def sync_body(call: RunningCall) -> bytes | Awaitable[bytes]:
            _require_not_aborted(call)
            bound = self._bind_arguments(args, kwargs)
            site = self._start_attempt(call)
            with self._classify_tool_errors(), call_sites.enter_site(site):
                value = self._materialize(bound())
            return finish_awaitable(value, site) if inspect.isawaitable(value) else self._serialize_return_value(value)

        if inspect.iscoroutinefunction(self.tool.function):
            return async_body
        return sync_body

    def _materialize(self, value: Any) -> Any:
        """Drain an unannotated tool's generator into a list, so that its code runs within the attempt."""
        is_lazy = inspect.isgenerator(value) or isinstance(value, map)
        return list(value) if is_lazy and not self.tool.forms["return"].is_annotated else value

    def _bind_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[], Any]:
        """Bind the arguments, restoring the logged value of any that an earlier attempt mutated."""
        is_first_attempt = self._run is None
        if is_first_attempt or not (logged := self._arguments.recover_mutated()):
            return partial(self.tool.function, *args, **kwargs)
        bound = self.tool.signature.bind(*args, **kwargs)
        bound.arguments.update(logged)
        return partial(self.tool.function, *bound.args, **bound.kwargs)

    @contextmanager
    def _classify_tool_errors(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.error = error
            if isinstance(error, self._interrupt_types):
                raise NoEffect({"asks": True}) from error
            if self.tool.declared_errors.covers(error):
                self.tool.declared_errors.warn_if_unchecked(error)
                raise self.build_refusal(error) from error
            self.tool.declared_errors.suggest_declaration(error)
            raise

    def build_refusal(self, error: BaseException) -> NoEffect:
        """Build the NoEffect that logs `error` as a definite failure."""
        self._withhold_sensitive_message(error)
        has_messages = should_record_messages(self._bridge.runtime.log.connection)
        return NoEffect(
            serialize_error(
                error, self.tool.no_effect, logs_messages=has_messages, clients=self._collect_unlogged_values()
            )
        )

    def _serialize_return_value(self, value: Any, *, was_awaitable: bool = False) -> bytes:
        """Return the success payload. Raises NoEffect if the value is an interrupt or matches `refused`."""
        try:
            require_has_run(self.tool.function, value)
        except UsageError as error:
            self.error = error
            raise
        self._was_awaitable = was_awaitable
        self.return_value = value
        self._success_payload = None
        if isinstance(value, self._interrupt_types):
            raise NoEffect({"asks": True})
        codec = self.tool.forms["return"]
        stored, payload = serialize_result(codec, value)
        if was_awaitable:
            stored, payload = mark_awaited(stored)
        if NOT_STORED in stored:
            self.tool.warn_once(
                "this tool's answer cannot be stored, so a repeated call and the undo do not get it",
                why=stored[NOT_STORED],
                what_to_do="return JSON values, a dataclass or a Pydantic model. An iterator is read outside the fence",
            )
        elif CONVERTED in stored:
            self.tool.warn_once("this tool's answer is stored as JSON values, so a repeated call gets another type")
        elif codec.is_annotated and not codec.is_lossless(value, stored["returned"], stored.get("shape")):
            self.tool.warn_once(
                "the annotation cannot rebuild this tool's answer, so a repeated call gets another value"
            )
        if self.tool.refused is not None and to_sync_bool(self.tool.refused(value)):
            raise NoEffect(stored | {"refused": True})
        self._success_payload = payload
        return self._success_payload

    # ---- returning the result ----------------------------------------------------------------------------------------

    def get_result(self, call_result: Ended) -> Any:
        """Return the call's value, or raise the tool's interrupt or NotDone (see `to_caller_error`)."""
        outcome = call_result.outcome
        ran_here = call_result.run is not None
        self.warn_if_key_conflict()
        stored = parse_json_object(outcome.payload) if isinstance(outcome, Committed | Failed) else {}
        if isinstance(outcome, Committed) or "refused" in stored:
            if isinstance(outcome, Committed) and self._site is not None and self._site.step.deduplicate:
                self._site.step.returned.add(get_call_fingerprint(self._arguments))
            has_local_value = self.return_value is not UNSET
            if isinstance(outcome, Committed):
                has_local_value = self._success_payload is not None and outcome.payload in (
                    self._success_payload,
                    TOO_LARGE_PAYLOAD,
                )
            if has_local_value and (CONVERTED in stored or NOT_STORED in stored):
                return self.return_value
            if NOT_STORED in stored:
                self._raise_result_not_stored(call_result, stored[NOT_STORED])
            return self._resolve_return_value(stored, outcome.call_id, ran_here=ran_here and has_local_value)
        if "asks" in stored and ran_here:
            if self.error is None:
                return self.return_value
            raise self.error
        if ran_here or self.error is not None:
            cause = self.error
            self._declared_error = cause if cause is not None and self.tool.declared_errors.covers(cause) else None
        else:
            cause = self._declared_error = deserialize_error(stored, self.tool.no_effect)
        self.not_done = self.build_failure(call_result, cause)
        raise self.not_done from cause

    def warn_if_key_conflict(self) -> None:
        """Warn if the outcome belongs to a call with the same key but different arguments."""
        if self._key_conflict is not None:
            warn_key_conflict(self.tool.name, self._key_conflict)

    def get_sync_result(self, call_result: Ended) -> Any:
        """Like `get_result`, but return a coroutine if the sync tool returned one, since its caller will await it."""
        result = self.get_result(call_result)
        if not self.tool.wraps_coroutine_function or self.is_direct:
            return result
        assert isinstance(call_result.outcome, Committed | Failed), "the call has an answer"
        was_awaitable = self._was_awaitable or AWAITED in parse_json_object(call_result.outcome.payload)
        return _return_async(result) if was_awaitable else result

    def _raise_result_not_stored(self, call_result: Ended, reason: str) -> NoReturn:
        """Report a duplicate call whose original result could not be stored.

        A model gets NotDone with a message saying that the call succeeded. Application code gets a different exception,
        because it would treat NotDone as a failure.
        """
        if self.is_direct or isinstance(call_result.outcome, Failed):
            self.not_done = self.build_failure(call_result, None)
            raise self.not_done
        message = f"{self.tool.name} has succeeded ({call_result.outcome.call_id}), and did not run again"
        raise AnswerNotStoredError(f"{message}. Its answer is not in the log, because {reason}")

    def build_failure(self, call_result: Ended, cause: BaseException | None) -> NotDone:
        """Build the error for a call that ended without a result."""
        outcome = call_result.outcome
        tool = self.tool
        if isinstance(outcome, Committed):
            error = build_result_lost_error(tool.name, outcome)
        elif isinstance(outcome, Failed):
            error = build_no_effect_error(
                tool.name, outcome, self._get_no_effect_reason(parse_json_object(outcome.payload))
            )
        else:
            error = build_aborted_error(
                tool.name, outcome, self._build_advice_inputs(cause), show_errors=self._bridge.show_errors
            )
        error.__cause__ = cause
        return error

    def _build_advice_inputs(self, cause: BaseException | None) -> AdviceInputs:
        """Combine logged and local details of a failure. They determine the advice given to the model."""
        inputs = self._advice_inputs
        if self._enclosing_model_call is not None and not self.is_direct:
            # The enclosing tool may pass different arguments on a retry.
            inputs = replace(inputs, deduplicates_repeats=False)
        if isinstance(cause, Exception):
            self._withhold_sensitive_message(cause)
            logs_messages = should_record_messages(self._bridge.runtime.log.connection)
            inputs = replace(inputs, error=summarize_error(cause, self._mask, logs_messages=logs_messages))
        elif inputs.error is not None:
            inputs = replace(inputs, error=inputs.error._replace(message=self._mask(inputs.error.message)))
        return inputs

    def _mask(self, text: str) -> str:
        """Redact the unlogged values of this call, its parents and its nested calls, including partial matches."""
        records = [SimpleNamespace(value=value) for value in self._collect_unlogged_values() if not is_client(value)]
        return str(Mask(collect_secret_fragments(records)).apply(self._arguments.redact(text)))

    def _get_no_effect_reason(self, stored: dict[str, Any]) -> str:
        """Return the stored message. If it was withheld from the log, fall back to the local exception."""
        if stored.get("message") != "":
            return str(stored.get("message", "it was refused" if "refused" in stored else "it did not begin"))
        reason = "" if self.error is None else self._arguments.redact(format_error_for_model(self.error))
        return reason or str(stored.get("error"))

    def _resolve_return_value(self, stored: dict[str, Any], call_id: str, *, ran_here: bool) -> Any:
        """Return the original object, or deserialize the stored result.

        For an unannotated tool, application code always gets the JSON form, so that first runs and replays agree.
        """
        if ran_here and (
            self.is_direct or self._enclosing_model_call is not None or self.tool.forms["return"].is_annotated
        ):
            return self.return_value
        rebuild = None
        if self._enclosing_model_call is not None:
            rebuild = self._enclosing_model_call.call.rebuild
        try:
            if self.is_direct:
                return deserialize_result_for_model(self.tool, stored, for_framework=True, rebuild=rebuild)
            return _deserialize_result(
                self.tool, stored, for_framework=self._enclosing_model_call is not None, rebuild=rebuild
            )
        except ValueChangedError as error:
            message = f"{self.tool.name} has run before ({call_id}), and did not run again. Its answer is in the log"
            raise ToolChangedError(f"{message}, but {error}", call_id) from None

    def to_caller_error(self, error: NotDone, *, is_in_transaction: bool = False) -> BaseException:
        """Return the exception to raise: the tool's own if `no_effect` declares it, otherwise `error`.

        `is_in_transaction` refers to a Django database transaction, which is then named as the likely cause.
        """
        cause = error.__cause__
        if error.is_without_effect and cause is not None and cause is self._declared_error:
            return cause
        if is_in_transaction and cause is not None and cause is self.error:
            error.__cause__ = MisplacedError(f"{self.tool.name} {_WORKER_THREAD_WARNING}")
            error.__cause__.__cause__ = cause
            error.add_note(str(error.__cause__))
        return error

    def is_in_database_transaction(self) -> bool:
        """Return whether the calling thread is inside Django's `transaction.atomic()`, and warn once if so."""
        django = sys.modules.get("django.db")
        with suppress(Exception):  # Django may be imported and not be configured
            if django is not None and any(db.in_atomic_block for db in django.connections.all(initialized_only=True)):
                self.tool.warn_once(f"this tool {_WORKER_THREAD_WARNING}")
                return True
        return False

    async def roll_back(self) -> NotDone | None:
        """End a call whose result cannot be delivered. Return the error for the model, or None if it had no effect."""
        return await self._bridge.run(self._roll_back, self.tool.name)

    def roll_back_blocking(self) -> NotDone | None:
        """Blocking version of `roll_back`."""
        return self._bridge.run_blocking(self._roll_back, self.tool.name)

    async def _roll_back(self) -> NotDone | None:
        self.is_abandoned = True
        call_result = None
        if self._runtime_call is not None:
            with suppress(BusyError, KeyConflictError, OuterCallEndedError, SupersededError, _BeforeFailedError):
                runtime = self._bridge.runtime
                call_result = await (runtime.stop_waiting if self._outlives_caller else runtime.take_back)(
                    self._runtime_call
                )
        if call_result is None or isinstance(call_result.outcome, Failed):
            return None
        if isinstance(self._runtime_call, Started):
            self._advice_inputs = replace(self._runtime_call.call.advice_inputs, is_cancelled_by_framework=True)
        return self.build_failure(call_result, self.error)


def _require_not_aborted(call: RunningCall) -> None:
    """Check again just before the tool starts, since the caller's event loop may have been blocked for a while."""
    if call.run.is_obsolete:
        raise NoEffect(NOT_STARTED_PAYLOAD)


async def _roll_back_in_transaction(runtime: Calls, started: Started) -> Ended | None:
    """Roll back a transaction's call. Request its undo explicitly, or `in_doubt="finish"` could still complete it."""
    call_result = await runtime.take_back(started)
    if call_result is not None and isinstance(call_result.outcome, Compensating):
        await runtime.undo(call_result.outcome.call_id, wait=False)
    return call_result


def deserialize_result_for_model(
    tool: FencedTool, stored: dict[str, Any], *, for_framework: bool, rebuild: Callable[[Any], Any] | None = None
) -> Any:
    """Deserialize a stored result, falling back to the stored JSON if the current types would alter it."""
    if NOT_STORED in stored:
        return f"{tool.name} was done. Its answer was not stored."
    try:
        return _deserialize_result(tool, stored, for_framework=for_framework, rebuild=rebuild)
    except ValueChangedError:
        return decode_bytes(stored.get("returned"), stored.get("shape"))


def _deserialize_result(
    tool: FencedTool, stored: dict[str, Any], *, for_framework: bool, rebuild: Callable[[Any], Any] | None
) -> Any:
    """Rebuild a result from its JSON. Raises ValueChangedError if the current return annotation would alter it."""
    codec = tool.forms["return"]
    json_value = stored.get("returned")
    shape = stored.get("shape")
    type_tag = stored.get("kind")
    if CONVERTED in stored:
        return decode_bytes(json_value, shape)
    if for_framework and isinstance(shape, list) and has_omitted_fields(shape):
        # Of [shape, exact form, exact shape], use the first: the model sees secrets masked, as on the first run.
        shape = shape[0]
        type_tag = None
    if codec.is_annotated:
        return codec.deserialize_checked(StoredValue(json_value, shape, type_tag))
    if not for_framework:
        return decode_bytes(json_value, shape)
    value = codec.deserialize(json_value, shape)
    if rebuild is None:
        return value
    return rebuild(value)


async def _to_coroutine(value: Awaitable[Value]) -> Value:
    return await value


async def _return_async(value: Value) -> Value:
    return value
