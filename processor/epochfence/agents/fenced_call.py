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

from epochfence.agents.event_loop_bridge import CoreHandle
from epochfence.agents.history.model_messages import (
    FenceAwayError,
    NotDone,
    answer_lost,
    busy,
    given_up,
    no_effect,
)
from epochfence.agents.identity.call_identity import identity_of, warn_of_conflict, what_of
from epochfence.agents.identity.changed_tools import ToolChangedError
from epochfence.agents.identity.key_text import key_text
from epochfence.agents.scope import call_sites
from epochfence.agents.scope.awaiters import Waits, future_of_this_thread, is_forsaken, running_future
from epochfence.agents.scope.host_warnings import warn_of_unknown_site
from epochfence.agents.tool_options import NOT_SAID, FencedTool, FenceInterface
from epochfence.agents.values.answers import (
    AWAITED,
    CONVERTED,
    NOT_STORED,
    TOO_LARGE,
    AnswerNotStoredError,
    marked_as_awaited,
    stored_answer,
)
from epochfence.agents.values.arguments import Given
from epochfence.agents.values.error_masking import Mask, fragments_in, is_client
from epochfence.agents.values.error_summaries import summarize_error
from epochfence.agents.values.serialization import (
    StoredValue,
    ValueChangedError,
    json_form,
    lacks_parts,
)
from epochfence.agents.values.stored_errors import rebuilt_error, stored_error, text_for_model
from epochfence.calls import BusyError, Calls, Ended, OuterCallEndedError, Request, RunningCall, Tool
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.exclusive_runs import RUN_ID, SupersededError
from epochfence.calls.key_conflicts import KeyConflict, KeyConflictError
from epochfence.calls.rollback import TakenBackInPartError
from epochfence.calls.run_state import Run
from epochfence.calls.runtime import Started
from epochfence.calls.transactions import NestedCall
from epochfence.clients.function_runner import NoEffect, OfLoop, end_of, freeing_slot, needs_thread, records_messages
from epochfence.clients.ledgers import EntryTooLargeError
from epochfence.clients.outcomes import Committed, Compensating, Failed
from epochfence.clients.returned_work import require_has_run, run_to_end, truth_of
from epochfence.clients.round_trip import CallRefusedError
from epochfence.clients.tool_errors.messages import withhold_message
from epochfence.errors import EpochfenceError, MisplacedError, UsageError
from epochfence.log.interface import TooLargeError
from epochfence.protocol.conventions.no_effect import NOT_STARTED_PAYLOAD
from epochfence.protocol.vocabulary import Reason
from epochfence.system.event_loops import running_loop

Value = TypeVar("Value")

_ANOTHER_THREAD = (
    "runs in another thread, so that its caller can give it up. It is outside of its caller's database transaction: "
    "call it before or after transaction.atomic()"
)


class _BeforeFailedError(Exception):
    """The tool's `before` callback failed. `__cause__` is the original exception."""


def stored_before(tool: FencedTool, value: Any) -> dict[str, Any]:
    """Serialize the value returned by `before`. Raises UsageError if part of it would be omitted from the log."""
    kept, shape, kind = tool.form_of_before.stored(value)
    if lacks_parts(shape):
        tool.warn_once("before= gave a secret or an excluded field, which is not stored: no undo could restore it")
        raise UsageError("the value of before= has a secret or an excluded field, which the log does not store")
    return {"value": kept, "shape": shape, "kind": kind}


class FencedCall:
    """One invocation of a fenced function. Must be created in the caller's context, which determines its identity.

    For a method, `instance` is its `self`, and `registered_instance` is the one passed to `Fence.open`. Raises
    UsageError if no identity can be derived.
    """

    def __init__(
        self,
        fence: FenceInterface,
        core: CoreHandle,
        tool: FencedTool,
        in_core: Tool,
        arguments: dict[str, Any],
        *,
        owner: Any = NOT_SAID,
        only_owner: Any = NOT_SAID,
    ) -> None:
        self._fence = fence
        self._core = core
        self.tool = tool
        self._in_core = in_core
        self._site = site = call_sites.current()
        self._asked = site.asked[-1] if site is not None and site.is_asked else None
        call = None
        if self._asked is not None:
            call = self._asked.call
        self.is_direct = call is not None and call.tool is not None and call.tool.name == tool.name
        self._model_call = call if self.is_direct else None
        self._asks: tuple[type, ...] = ()
        if site is not None:
            self._asks = tuple(kind for one in site.asked for kind in one.call.asks)
        self._conversation = None if site is None else site.conversation()
        asked = None
        if self._model_call is not None:
            asked = self._model_call.arguments
        is_only = self.is_direct or owner is only_owner or tool.key is not None
        self._given = Given(tool, arguments, in_core.name, owner=owner, is_only_owner=is_only, asked=asked)
        self._identity = identity_of(fence, self._given, site, self._model_call)
        self._loop = running_loop()
        self._started: Started | Ended | None = None
        """Replaced by the result on completion, to break the reference cycle through the request."""
        self.returned: Any = NOT_SAID
        self.error: BaseException | None = None
        """Like `return_value`, set only if this invocation ran the function."""
        self._returned_payload: bytes | None = None
        """`return_value` serialized, if it is a success. The log may still accept a different attempt's result."""
        self._declared_error: BaseException | None = None
        """An exception covered by `no_effect`. The caller receives it instead of NotDone."""
        self._was_awaitable = False
        self._conflict: KeyConflict | None = None
        self._facts = AdviceInputs()
        self._run: Run | None = None
        self.not_done: NotDone | None = None
        self.is_abandoned = self.has_ended = False
        self._transaction = site.transaction if site is not None and site.outer_fence is fence else None
        self._in_transaction: NestedCall | None = None
        self._of_thread = None if self._transaction is None else future_of_this_thread()
        self._waits = self._waits_of_block()
        self._is_waiting_in_home = False
        if self._identity.is_key:
            self._key_id = self._identity.first_id
        else:
            self._key_id = ""
        if self._asked is not None:
            self._asked.inside.append(self)
        warn_of_unknown_site(core, tool, site)

    def _waits_of_block(self) -> Waits | None:
        """Track whether a transaction block is still waiting for a call that it made in another task or thread.

        Not needed inside a model's tool call, where the framework handles the result.
        """
        if self._transaction is None or self._asked is not None:
            return None
        running = running_future()
        if running is None or running is self._transaction.future_of_block:
            return None
        waits = Waits(running, self._transaction.future_of_block)
        waits.count()
        return waits

    # ---- submitting the request --------------------------------------------------------------------------------------

    async def run(self, body: Callable[[RunningCall], Any]) -> Ended:
        """Run the call to completion. `body` returns the serialized result. Raises NotDone and FenceAwayError."""
        names = self._of_arguments(self.tool.resource)
        if inspect.isawaitable(names):
            with self._without_effect("its resource="):
                names = await names
        request = self._request(body, names)
        with self._ending():
            return await self._core.do(lambda: self._in_home(request), self.tool.name)

    def run_blocking(self, body: Callable[[RunningCall], Any]) -> Ended:
        """Blocking version of `run`."""
        names = self._of_arguments(self.tool.resource)
        if inspect.isawaitable(awaited := names):
            with self._without_effect("its resource="):
                names = self._core.wait_for(lambda: _awaited(awaited), self.tool.name)
        self._loop, request = None, self._request(body, names)
        with self._ending():
            return self._core.wait_for(lambda: self._in_home(request), self.tool.name)

    def start_in_fences_loop(self, body: Callable[[RunningCall], Any]) -> "Future[Ended]":
        """Schedule `run` on the fence's loop, for a caller that is about to block its own event loop."""
        self._loop = None
        return asyncio.run_coroutine_threadsafe(self.run(body), self._core.home.loop)

    def _of_arguments(self, function: Callable[[dict[str, Any]], Any] | None) -> Any:
        if function is None:
            return None
        with self._without_effect("its resource=" if function is self.tool.resource else "its labels="):
            return function(self._given.values)

    @contextmanager
    def _without_effect(self, option: str) -> Iterator[None]:
        """Convert an exception from an option's callback, such as `resource`, to NotDone: the tool never started."""
        try:
            yield
        except Exception as error:
            if isinstance(error, (FenceAwayError, MisplacedError, *self._asks)):
                raise
            self.has_ended = True
            self.not_done = no_effect(self.tool.name, None, self._note_failure_of(option, error))
            raise self.not_done from error

    def _note_failure_of(self, option: str, error: BaseException) -> str:
        """Return the reason to show the model. It includes the error's message only if `no_effect` covers it."""
        self._guard_unlogged(error)
        if not self.tool.declared_errors.covers(error):
            return f"{option} failed ({type(error).__name__})"
        self._declared_error = error
        return self._given.masked(text_for_model(error))

    def _guard_unlogged(self, error: BaseException) -> None:
        """Keep the error's message out of the log if this call, a parent or a nested call has unlogged values."""
        if unlogged := self._unlogged():
            withhold_message(error, only_clients=all(map(is_client, unlogged)))

    def _unlogged(self) -> list[Any]:
        runs = [] if self._run is None else self._run.chain
        return [*self._given.unlogged, *(value for run in runs for value in run.unlogged_arguments.values())]

    def _request(self, body: Callable[[RunningCall], Any], names: Any) -> Request:
        tool = self.tool
        site = self._site
        given = self._given
        if self._asked is not None and self.is_direct and self._asked.has_failed:
            raise UsageError(f"{tool.name} was not started: its call has ended, because something gave up waiting")
        if names is None:
            listed = []
        elif isinstance(names, list | set | frozenset | tuple):
            listed = list(names)
        else:
            listed = [names]
        if any(name is None or name == "" for name in listed):
            raise UsageError(f"{tool.name}: its resource= gave an empty name")
        labels = self._of_arguments(tool.labels) or {}
        if not isinstance(labels, Mapping):
            raise UsageError(f"{tool.name}: its labels= must give a dict of texts, not a {type(labels).__name__}")
        request = Request(self._in_core, given.body, partial(self._attempt, body), self._identity, self._conversation)
        request.needs_thread = needs_thread(body) or (tool.before is not None and needs_thread(tool.before))
        request.target = given.what.encode()
        request.resources = {key_text(name, "resource", given.hidden_texts) for name in listed}
        request.labels = {str(name): str(value) for name, value in labels.items()}
        request.before = None if tool.before is None else self._read_before
        if site is not None:
            request.outer = site.outer if site.outer_fence is self._fence else None
            if request.outer is not site.outer:
                tool.warn_once("this tool is called within a call of another fence, and is not undone with that call")
            request.note = site.note_for(tool.name, is_direct=self.is_direct)
            if (run := site.exclusive_run) and run.has_begun_in(self._core.calls.log):
                request.exclusive_run = run
                if run.conversation == self._conversation:
                    request.note = {**request.note, RUN_ID: run.id}
            if site.asked:
                request.undo_if_cancelled = site.asked[-1].call.undo_if_cancelled and not self._outlives_its_caller
        return request

    @property
    def _outlives_its_caller(self) -> bool:
        """Whether to finish the call rather than abort it when the framework stops waiting.

        That requires a conversation or a key, through which the result can still reach the model.
        """
        return self._in_core.finishes and (self._conversation is not None or self._identity.is_key)

    async def _attempt(self, body: Callable[[RunningCall], Any], call: RunningCall) -> bytes:
        """Run the tool once, holding its concurrency slot only while it occupies a thread."""
        slot = call.run.slot
        if slot is None or not needs_thread(body):
            # Any slot was only needed for `before`.
            call.run.release_slot()
            return await self._in_caller(body, call)
        with slot:
            return await self._in_caller(freeing_slot(body, slot), call)

    async def _in_caller(self, function: Callable[[Any], Any], argument: Any) -> bytes:
        """Run an async function on the caller's loop, or a sync one in a thread, with the caller's contextvars."""
        try:
            if self._loop is not None and self._loop is not self._core.home.loop:
                return await OfLoop(function, self._loop)(argument) or b""
            end = await end_of(function, argument)
            if end.error is not None:
                raise end.error
        except BaseException as error:
            self._guard_unlogged(error)
            raise
        return end.payload or b""

    async def _read_before(self) -> bytes:
        before = self.tool.before
        assert before is not None
        stored = partial(stored_before, self.tool)

        async def awaited(value: Awaitable[Any]) -> dict[str, Any]:
            return stored(await run_to_end(value))

        def plain(values: dict[str, Any]) -> Any:
            if inspect.isawaitable(value := before(values)):
                return awaited(value)
            return stored(value)

        async def of_coroutine(values: dict[str, Any]) -> dict[str, Any]:
            return await awaited(before(values))

        try:
            return await self._in_caller(
                of_coroutine if inspect.iscoroutinefunction(before) else plain, self._given.values
            )
        except Exception as error:
            raise _BeforeFailedError from error

    async def _in_home(self, request: Request) -> Ended:
        """Start the call, add it to the enclosing transaction, and await its outcome. Runs on the fence's loop."""
        calls = self._core.calls
        callers = self._core.callers_of_keys
        if self._transaction is not None:
            await self._transaction.until_calls_may_start()
        if self.is_abandoned:
            raise OuterCallEndedError
        if request.exclusive_run is not None:
            request.exclusive_run.raise_if_superseded()
        self._started = started = calls.start(request)
        if self._transaction is not None:
            self._in_transaction = NestedCall(self.tool.name, started.task, partial(_take_back, calls, started))
            self._transaction.add(self._in_transaction)
            if self._of_thread is not None:
                self._transaction.checks_of_callers.add(self._abandon_if_thread_is_forsaken)
        callers[self._key_id] += 1
        self._is_waiting_in_home = True
        try:
            self._started = await self._core.steps.wait(calls, started)
            self._conflict = started.call.conflict
            self._facts = started.call.advice_inputs
        finally:
            self._is_waiting_in_home = False
            callers[self._key_id] -= 1
            if not callers[self._key_id]:
                del callers[self._key_id]
            if not started.task.done():
                self._abandon_in_transaction()
            if self._in_transaction is not None and self._waits is not None and self._waits.has_one_ended():
                self._in_transaction.is_left_running = True
            if self._transaction is not None:
                self._transaction.checks_of_callers.discard(self._abandon_if_thread_is_forsaken)
                self._abandon_if_thread_is_forsaken()
        return self._started

    def _abandon_if_thread_is_forsaken(self) -> None:
        """Abandon the call if its thread is no longer awaited, e.g. after `wait_for(to_thread(f))` timed out."""
        if self._of_thread is not None and is_forsaken(self._of_thread):
            self._abandon_in_transaction()

    @property
    def _has_other_callers(self) -> bool:
        # The count includes this caller (True == 1) while it is waiting.
        return bool(self._key_id) and self._core.callers_of_keys[self._key_id] > self._is_waiting_in_home

    def _abandon_after_end(self) -> None:
        if self._in_transaction is not None and self._in_transaction.task.done():
            self._abandon_in_transaction()

    def _abandon_in_transaction(self) -> None:
        """Notify the transaction that the caller will not receive the result. Must run on the fence's loop."""
        inner = self._in_transaction
        self._in_transaction = None
        if self._transaction is None or inner is None or self._has_other_callers:
            return
        self._transaction.abandon(inner, may_be_repeated=self.is_direct)

    @contextmanager
    def _ending(self) -> Iterator[None]:
        """Convert failures to start the call into NotDone, and abandon the call if the wait is interrupted."""
        open_calls = None
        if self._site is not None:
            open_calls = self._site.undone_if_cancelled
        if open_calls is not None:
            open_calls.add(self._give_up_soon)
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
                why = self._note_failure_of("its before=", cause)
            elif isinstance(error, CallRefusedError | TooLargeError):
                why = (
                    f"{'the old state is' if isinstance(error, EntryTooLargeError) else 'its arguments are'} too large"
                )
            else:
                why = str(error)
            is_busy = isinstance(error, BusyError) and not isinstance(error, TakenBackInPartError)
            self.not_done = busy(self.tool.name, why) if is_busy else no_effect(self.tool.name, None, why)
            raise self.not_done from cause
        except EpochfenceError:
            raise
        except BaseException:
            # Cancellation, or an exception raised by a signal handler in the waiting thread.
            self._abandon()
            raise
        finally:
            self.has_ended = not self.is_abandoned
            if open_calls is not None:
                open_calls.discard(self._give_up_soon)

    def _abandon(self) -> None:
        """Handle a caller that stopped waiting. Inside a transaction or `on_cancel="undo"`, this rolls back."""
        self.is_abandoned = True
        if self._site is not None and self._site.undone_if_cancelled is not None:
            self._give_up_soon()
        if self._transaction is not None:
            # The call may already have finished on the fence's loop, with its result still in transit to the caller.
            self._core.soon(self._abandon_after_end)

    def _give_up_soon(self) -> None:
        """Abort the call for `on_cancel="undo"`. Thread-safe."""
        self.is_abandoned = True
        self._core.soon(self._give_up)

    def _give_up(self) -> None:
        if self._started is not None and not self._has_other_callers:
            self._core.calls.take_back_later(self._started)

    # ---- running the tool --------------------------------------------------------------------------------------------

    def inside(self, call: RunningCall) -> AbstractContextManager[None]:
        """Return a context manager in which other fenced calls become nested calls of this one."""
        return call_sites.at(self._enter(call))

    def _enter(self, call: RunningCall) -> call_sites.CallSite:
        """Record the start of an attempt, and return the call site for its nested calls."""
        if self._waits is not None:
            # A thread may have made the call before the transaction block started waiting for it.
            self._waits.count()
        self._run = call.run
        for value in self._given.unlogged:
            for run in call.run.chain:
                run.unlogged_arguments[id(value)] = value
        is_new_run = call.run.is_later_run
        return call_sites.of_tool(self._fence, call, self.tool.name, self._site, is_new_run=is_new_run)

    def body_of(self, args: tuple[Any, ...], named: dict[str, Any]) -> Callable[[RunningCall], Any]:
        """Return the callback that the runtime invokes per attempt. It runs the tool and serializes the result."""

        async def awaited(call: RunningCall) -> bytes:
            _require_wanted(call)
            bound = self._bound(args, named)
            with self._raising(), self.inside(call):
                returned = self._result(await run_to_end(bound()))
            return self._payload(returned)

        async def continued(work: Awaitable[Any], site: call_sites.CallSite) -> bytes:
            with self._raising(), call_sites.at(site):
                returned = self._result(await run_to_end(work))
            return self._payload(returned, was_awaitable=True)

        def plain(call: RunningCall) -> bytes | Awaitable[bytes]:
            _require_wanted(call)
            bound = self._bound(args, named)
            site = self._enter(call)
            with self._raising(), call_sites.at(site):
                returned = self._result(bound())
            return continued(returned, site) if inspect.isawaitable(returned) else self._payload(returned)

        if inspect.iscoroutinefunction(self.tool.function):
            return awaited
        return plain

    def _result(self, returned: Any) -> Any:
        """Drain an unannotated tool's generator into a list, so that its code runs within the attempt."""
        is_lazy = inspect.isgenerator(returned) or isinstance(returned, map)
        return list(returned) if is_lazy and not self.tool.forms["return"].is_annotated else returned

    def _bound(self, args: tuple[Any, ...], named: dict[str, Any]) -> Callable[[], Any]:
        """Bind the arguments, restoring the logged value of any that an earlier attempt mutated."""
        is_first_try = self._run is None
        if is_first_try or not (logged := self._given.changed_in_place()):
            return partial(self.tool.function, *args, **named)
        bound = self.tool.signature.bind(*args, **named)
        bound.arguments.update(logged)
        return partial(self.tool.function, *bound.args, **bound.kwargs)

    @contextmanager
    def _raising(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.error = error
            if isinstance(error, self._asks):
                raise NoEffect({"asks": True}) from error
            if self.tool.declared_errors.covers(error):
                self.tool.declared_errors.warn_if_unchecked(error)
                raise self.refusal_for(error) from error
            self.tool.declared_errors.advise_on(error)
            raise

    def refusal_for(self, error: BaseException) -> NoEffect:
        """Build the NoEffect that logs `error` as a definite failure."""
        self._guard_unlogged(error)
        has_messages = records_messages(self._core.calls.log.connection)
        return NoEffect(stored_error(error, self.tool.no_effect, has_messages=has_messages, clients=self._unlogged()))

    def _payload(self, returned: Any, *, was_awaitable: bool = False) -> bytes:
        """Return the success payload. Raises NoEffect if the value is an interrupt or matches `refused`."""
        try:
            require_has_run(self.tool.function, returned)
        except UsageError as error:
            self.error = error
            raise
        self._was_awaitable = was_awaitable
        self.returned = returned
        self._returned_payload = None
        if isinstance(returned, self._asks):
            raise NoEffect({"asks": True})
        form = self.tool.forms["return"]
        said, payload = stored_answer(form, returned)
        if was_awaitable:
            said, payload = marked_as_awaited(said)
        if NOT_STORED in said:
            self.tool.warn_once(
                "this tool's answer cannot be stored, so a repeated call and the undo do not get it",
                why=said[NOT_STORED],
                what_to_do="return JSON values, a dataclass or a Pydantic model. An iterator is read outside the fence",
            )
        elif CONVERTED in said:
            self.tool.warn_once("this tool's answer is stored as JSON values, so a repeated call gets another type")
        elif form.is_annotated and not form.is_exact(returned, said["returned"], said.get("shape")):
            self.tool.warn_once(
                "the annotation cannot rebuild this tool's answer, so a repeated call gets another value"
            )
        if self.tool.refused is not None and truth_of(self.tool.refused(returned)):
            raise NoEffect(said | {"refused": True})
        self._returned_payload = payload
        return self._returned_payload

    # ---- returning the result ----------------------------------------------------------------------------------------

    def answer(self, ended: Ended) -> Any:
        """Return the call's value, or raise the tool's interrupt or NotDone (see `to_caller_error`)."""
        outcome = ended.outcome
        is_own = ended.run is not None
        self.warn_of_conflict()
        said = parse_json_object(outcome.payload) if isinstance(outcome, Committed | Failed) else {}
        if isinstance(outcome, Committed) or "refused" in said:
            if isinstance(outcome, Committed) and self._site is not None and self._site.step.repeats:
                self._site.step.returned.add(what_of(self._given))
            is_returned = self.returned is not NOT_SAID
            if isinstance(outcome, Committed):
                is_returned = self._returned_payload is not None and outcome.payload in (
                    self._returned_payload,
                    TOO_LARGE,
                )
            if is_returned and (CONVERTED in said or NOT_STORED in said):
                return self.returned
            if NOT_STORED in said:
                self._raise_for_missing_answer(ended, said[NOT_STORED])
            return self._value(said, outcome.call_id, is_own=is_own and is_returned)
        if "asks" in said and is_own:
            if self.error is None:
                return self.returned
            raise self.error
        if is_own or self.error is not None:
            cause = self.error
            self._declared_error = cause if cause is not None and self.tool.declared_errors.covers(cause) else None
        else:
            cause = self._declared_error = rebuilt_error(said, self.tool.no_effect)
        self.not_done = self.failure(ended, cause)
        raise self.not_done from cause

    def warn_of_conflict(self) -> None:
        """Warn if the outcome belongs to a call with the same key but different arguments."""
        if self._conflict is not None:
            warn_of_conflict(self.tool.name, self._conflict)

    def plain_answer(self, ended: Ended) -> Any:
        """Like `get_result`, but return a coroutine if the sync tool returned one, since its caller will await it."""
        answer = self.answer(ended)
        if not self.tool.wraps_coroutine_function or self.is_direct:
            return answer
        assert isinstance(ended.outcome, Committed | Failed), "the call has an answer"
        was_awaitable = self._was_awaitable or AWAITED in parse_json_object(ended.outcome.payload)
        return _ready(answer) if was_awaitable else answer

    def _raise_for_missing_answer(self, ended: Ended, why: str) -> NoReturn:
        """Report a duplicate call whose original result could not be stored.

        A model gets NotDone with a message saying that the call succeeded. Application code gets a different exception,
        because it would treat NotDone as a failure.
        """
        if self.is_direct or isinstance(ended.outcome, Failed):
            self.not_done = self.failure(ended, None)
            raise self.not_done
        facts = f"{self.tool.name} has succeeded ({ended.outcome.call_id}), and did not run again"
        raise AnswerNotStoredError(f"{facts}. Its answer is not in the log, because {why}")

    def failure(self, ended: Ended, cause: BaseException | None) -> NotDone:
        """Build the error for a call that ended without a result."""
        outcome = ended.outcome
        tool = self.tool
        if isinstance(outcome, Committed):
            error = answer_lost(tool.name, outcome)
        elif isinstance(outcome, Failed):
            error = no_effect(tool.name, outcome, self._why_no_effect(parse_json_object(outcome.payload)))
        else:
            error = given_up(tool.name, outcome, self._complete_facts(cause), show_errors=self._core.show_errors)
        error.__cause__ = cause
        return error

    def _complete_facts(self, cause: BaseException | None) -> AdviceInputs:
        """Combine logged and local details of a failure. They determine the advice given to the model."""
        facts = self._facts
        if self._asked is not None and not self.is_direct:
            # The enclosing tool may pass different arguments on a retry.
            facts = replace(facts, deduplicates_repeats=False)
        if isinstance(cause, Exception):
            self._guard_unlogged(cause)
            logs_messages = records_messages(self._core.calls.log.connection)
            facts = replace(facts, error=summarize_error(cause, self._mask, logs_messages=logs_messages))
        elif facts.error is not None:
            facts = replace(facts, error=facts.error._replace(message=self._mask(facts.error.message)))
        return facts

    def _mask(self, text: str) -> str:
        """Redact the unlogged values of this call, its parents and its nested calls, including partial matches."""
        records = [SimpleNamespace(value=value) for value in self._unlogged() if not is_client(value)]
        return str(Mask(fragments_in(records)).apply(self._given.masked(text)))

    def _why_no_effect(self, said: dict[str, Any]) -> str:
        """Return the stored message. If it was withheld from the log, fall back to the local exception."""
        if said.get("message") != "":
            return str(said.get("message", "it was refused" if "refused" in said else "it did not begin"))
        reason = "" if self.error is None else self._given.masked(text_for_model(self.error))
        return reason or str(said.get("error"))

    def _value(self, said: dict[str, Any], call_id: str, *, is_own: bool) -> Any:
        """Return the original object, or deserialize the stored result.

        For an unannotated tool, application code always gets the JSON form, so that first runs and replays agree.
        """
        if is_own and (self.is_direct or self._asked is not None or self.tool.forms["return"].is_annotated):
            return self.returned
        rebuild = None
        if self._asked is not None:
            rebuild = self._asked.call.rebuild
        try:
            if self.is_direct:
                return value_of(self.tool, said, for_framework=True, rebuild=rebuild)
            return _recovered_answer(self.tool, said, for_framework=self._asked is not None, rebuild=rebuild)
        except ValueChangedError as error:
            told = f"{self.tool.name} has run before ({call_id}), and did not run again. Its answer is in the log"
            raise ToolChangedError(f"{told}, but {error}", call_id) from None

    def for_caller(self, error: NotDone, *, is_in_transaction: bool = False) -> BaseException:
        """Return the exception to raise: the tool's own if `no_effect` declares it, otherwise `error`.

        `is_in_transaction` refers to a Django database transaction, which is then named as the likely cause.
        """
        cause = error.__cause__
        if error.is_without_effect and cause is not None and cause is self._declared_error:
            return cause
        if is_in_transaction and cause is not None and cause is self.error:
            error.__cause__ = MisplacedError(f"{self.tool.name} {_ANOTHER_THREAD}")
            error.__cause__.__cause__ = cause
            error.add_note(str(error.__cause__))
        return error

    def is_in_database_transaction(self) -> bool:
        """Return whether the calling thread is inside Django's `transaction.atomic()`, and warn once if so."""
        django = sys.modules.get("django.db")
        with suppress(Exception):  # Django may be imported and not be configured
            if django is not None and any(one.in_atomic_block for one in django.connections.all(initialized_only=True)):
                self.tool.warn_once(f"this tool {_ANOTHER_THREAD}")
                return True
        return False

    async def take_back(self) -> NotDone | None:
        """End a call whose result cannot be delivered. Return the error for the model, or None if it had no effect."""
        return await self._core.do(self._take_back, self.tool.name)

    def take_back_blocking(self) -> NotDone | None:
        """Blocking version of `roll_back`."""
        return self._core.wait_for(self._take_back, self.tool.name)

    async def _take_back(self) -> NotDone | None:
        self.is_abandoned = True
        ended = None
        if self._started is not None:
            with suppress(BusyError, KeyConflictError, OuterCallEndedError, SupersededError, _BeforeFailedError):
                calls = self._core.calls
                ended = await (calls.stop_waiting if self._outlives_its_caller else calls.take_back)(self._started)
        if ended is None or isinstance(ended.outcome, Failed):
            return None
        if isinstance(self._started, Started):
            self._facts = replace(self._started.call.advice_inputs, is_cancelled_by_framework=True)
        return self.failure(ended, self.error)


def _require_wanted(call: RunningCall) -> None:
    """Check again just before the tool starts, since the caller's event loop may have been blocked for a while."""
    if call.run.is_obsolete:
        raise NoEffect(NOT_STARTED_PAYLOAD)


async def _take_back(calls: Calls, started: Started) -> Ended | None:
    """Roll back a transaction's call. Request its undo explicitly, or `in_doubt="finish"` could still complete it."""
    ended = await calls.take_back(started)
    if ended is not None and isinstance(ended.outcome, Compensating):
        await calls.undo(ended.outcome.call_id, wait=False)
    return ended


def value_of(
    tool: FencedTool, said: dict[str, Any], *, for_framework: bool, rebuild: Callable[[Any], Any] | None = None
) -> Any:
    """Deserialize a stored result, falling back to the stored JSON if the current types would alter it."""
    if NOT_STORED in said:
        return f"{tool.name} was done. Its answer was not stored."
    try:
        return _recovered_answer(tool, said, for_framework=for_framework, rebuild=rebuild)
    except ValueChangedError:
        return json_form(said.get("returned"), said.get("shape"))


def _recovered_answer(
    tool: FencedTool, said: dict[str, Any], *, for_framework: bool, rebuild: Callable[[Any], Any] | None
) -> Any:
    """Rebuild a result from its JSON. Raises ValueChangedError if the current return annotation would alter it."""
    form = tool.forms["return"]
    returned = said.get("returned")
    shape = said.get("shape")
    kind = said.get("kind")
    if CONVERTED in said:
        return json_form(returned, shape)
    if for_framework and isinstance(shape, list) and lacks_parts(shape):
        # Of [shape, exact form, exact shape], use the first: the model sees secrets masked, as on the first run.
        shape = shape[0]
        kind = None
    if form.is_annotated:
        return form.recovered(StoredValue(returned, shape, kind))
    if not for_framework:
        return json_form(returned, shape)
    value = form.rebuilt(returned, shape)
    if rebuild is None:
        return value
    return rebuild(value)


async def _awaited(value: Awaitable[Value]) -> Value:
    return await value


async def _ready(value: Value) -> Value:
    return value
