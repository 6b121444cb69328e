"""Simulate one fenced call, without a log or a processor, for `probe`, which tests a user's tool against its backend.

A typical scenario books a seat, pretends that the result was lost, and checks that the undo still frees the seat.
Values pass through the real serialization, so the undo sees only what it would get from the log. `session.py` calls:

1. `invoke_and_intercept` without a call, to learn how the agent framework converts the arguments.
2. `ProbedCall.prepare`, on a call built from those arguments.
3. In any order: `invoke_and_intercept` for each attempt, `undo`, and `look_up` (the user's search for the effect).

A `@fenced` function hands each invocation to the current fence's `call_function`, or `call_plain_function` if it is
sync. Two classes pose as that fence: `_Interceptor` for the tool itself, and `ProbedCall` for the tools that it calls.
"""

import asyncio
import inspect
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from epochfence.agents.attempt_runner import serialize_before
from epochfence.agents.identity.call_identity import list_key_call_ids
from epochfence.agents.runtime_tools import to_runtime_tool
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.answers import serialize_result
from epochfence.agents.values.arguments import CallArguments
from epochfence.calls.tools import Effect, PersonNeeded
from epochfence.clients.attempt_verdict import AttemptVerdict, classify_attempt
from epochfence.clients.bodies import as_bytes
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.lazy_results import await_fully, require_has_run
from epochfence.clients.token import FenceToken
from epochfence.errors import MisplacedError, UsageError
from epochfence.system.event_loops import find_running_loop
from epochfence.testing.direct_calls import DirectCall, PassThroughFence
from epochfence.testing.probing.exchanges import Traffic
from epochfence.testing.probing.invoking import Arguments, ToolInvoker
from epochfence.testing.probing.sockets import attribute_sends_to
from epochfence.testing.probing.workers import call_detached


class ProbedCall(PassThroughFence):
    """A call and its serialized values.

    `keyed_calls` is shared by all calls of a scenario. It holds the nested calls that have a deduplication key and have
    not been undone, by call id.
    """

    def __init__(self, arguments: CallArguments, keyed_calls: "dict[str, ProbedCall]") -> None:
        self.tool = arguments.tool
        self._arguments = arguments
        self._keyed_calls = keyed_calls
        self._keyed_call_id = ""
        if self.tool.key is not None:
            self._keyed_call_id = list_key_call_ids(arguments, self.tool.key, former_names=[], model_call=None)[0]
        self._running_call = replace(DirectCall.new(self.tool), arguments=arguments.body, attempt=0)
        self._runtime_tool = to_runtime_tool(_with_detached_callbacks(self.tool), agent_prefix="")
        self._loop = asyncio.get_running_loop()
        self._epoch = 1
        self.traffic: Traffic | None = None
        """Set by the session before an attempt, to record its network exchanges. None for nested calls."""

        # Set by `prepare`.
        self._before_state: bytes | None = None
        self._labels: dict[str, str] = {}

        # Updated by each attempt.
        self.stored_result: bytes | None = None
        """The serialized result of the latest successful attempt."""
        self.return_value: Any = None
        self.error: Exception | None = None
        self.is_refused = False
        """Whether the tool declares that the latest attempt had no effect."""
        self._was_awaitable = False
        self._nested_calls: list[ProbedCall] = []
        self._unreplayed_successes: list[ProbedCall] = []
        """Nested calls of earlier attempts. As in production, each answers one identical call of this attempt."""

    @property
    def has_succeeded(self) -> bool:
        return self.stored_result is not None and self.error is None and not self.is_refused

    @property
    def has_nested_calls(self) -> bool:
        return bool(self._nested_calls)

    @property
    def is_retryable(self) -> bool:
        """Whether the fence would retry the latest attempt, provided that a retry cannot duplicate the effect."""
        attempts = self._running_call.attempt
        verdict = classify_attempt(
            self.error,
            is_declared_no_effect=self.is_refused,
            earlier_in_doubt=attempts > 1,
            trusts_own_status=self._runtime_tool.trusts_own_status,
        )
        is_in_doubt = verdict is AttemptVerdict.IN_DOUBT
        retries_in_doubt = self._runtime_tool.recovers_forward
        return is_in_doubt and retries_in_doubt and self._runtime_tool.has_attempt_after(attempts)

    async def prepare(self) -> None:
        """Run the tool's `resource`, `labels` and `before` callbacks, as the fence does before the first attempt."""
        tool = self.tool
        values = self._arguments.values
        if tool.resource is not None:
            await call_detached(tool.resource, values)
        if tool.labels is not None:
            labels = await call_detached(tool.labels, values) or {}
            self._labels = {str(name): str(value) for name, value in labels.items()}
        if tool.before is not None:
            self._before_state = as_bytes(serialize_before(tool, await call_detached(tool.before, values)))

    async def attempt(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        with self._record_attempt():
            self.return_value = await await_fully(self.tool.function(*args, **kwargs))

    def attempt_blocking(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Run one attempt of a sync tool. If it returns an awaitable, await that on the probe's event loop."""
        with self._record_attempt():
            self.return_value = self.tool.function(*args, **kwargs)
            self._was_awaitable = inspect.isawaitable(self.return_value)
            if self._was_awaitable and self.is_on_loop_thread:
                raise MisplacedError(f"{self.tool.name} is a plain function: make it `async def`")
            if self._was_awaitable:
                future = asyncio.run_coroutine_threadsafe(await_fully(self.return_value), self._loop)
                self.return_value = future.result()

    @property
    def is_on_loop_thread(self) -> bool:
        return find_running_loop() is self._loop

    @contextmanager
    def _record_attempt(self) -> Iterator[None]:
        """Set up an attempt and record its outcome. The block sets `return_value`; exceptions go to `error`."""
        deadline_s = self._loop.time() + self.tool.timeout_ms / 1000
        self._running_call = replace(self._running_call, attempt=self._running_call.attempt + 1, deadline_s=deadline_s)
        self._unreplayed_successes = [nested for nested in self._nested_calls if nested.has_succeeded]
        self.error = None
        try:
            with self.intercept_calls(self._running_call), attribute_sends_to(self.traffic):
                yield
                is_lazy = inspect.isgenerator(self.return_value) or isinstance(self.return_value, map)
                # A generator has done no work yet, so run it while its calls are still intercepted.
                if is_lazy and not self.tool.codecs["return"].is_annotated:
                    self.return_value = list(self.return_value)
            require_has_run(self.tool.function, self.return_value)
            self.is_refused = self.tool.refused is not None and bool(self.tool.refused(self.return_value))
            if not self.is_refused:
                _, self.stored_result = serialize_result(self.tool.codecs["return"], self.return_value)
        except Exception as error:  # noqa: BLE001 - the scenario inspects it
            self.error = error
            self.is_refused = self.tool.declared_errors.covers(error)

    # ---- Undo and lookup ---------------------------------------------------------------------------------------------

    async def look_up(self) -> bytes | None:
        """Run the tool's lookup. Return the serialized result, or None if it finds no effect."""
        assert self._runtime_tool.lookup is not None
        try:
            return await self._runtime_tool.lookup(self._build_effect(result=None))
        except NoEffect:
            return None

    async def undo(self, *, with_result: bool) -> None:
        """Undo the nested calls and then this one. Like the fence, fall back to the lookup if there is no result."""
        await self.undo_nested_calls(with_result=with_result)
        if self._runtime_tool.undo is None:
            raise PersonNeeded(f"the inner call {self.tool.name} has no undo")
        self._epoch += 1
        result = self.stored_result if with_result else None
        if result is None and self._runtime_tool.lookup is not None:
            with suppress(Exception):
                result = await self.look_up()
        await self._runtime_tool.undo(self._build_effect(result))
        self._keyed_calls.pop(self._keyed_call_id, None)

    async def undo_nested_calls(self, *, with_result: bool) -> None:
        for nested in reversed(self._nested_calls):
            if nested.is_refused:
                await nested.undo_nested_calls(with_result=with_result)
            else:
                await nested.undo(with_result=with_result)

    def _build_effect(self, result: bytes | None) -> Effect:
        call = self._running_call
        key = call.idempotency_key
        run = CompensationRun(
            call_id=call.call_id,
            tool=call.tool,
            arguments=call.arguments,
            evidence=result,
            token=FenceToken(call.token.incarnation, self._epoch),
            idempotency_key=f"{key}:compensate",
            call_idempotency_key=key,
            execution_id=call.execution_id,
            deadline_s=self._loop.time() + self.tool.timeout_ms / 1000,
            attempt=1,
        )
        return Effect(
            call.call_id, self._arguments.body, key, result, self._before_state, self._labels, is_last=True, run=run
        )

    # ---- Nested calls ------------------------------------------------------------------------------------------------

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        arguments = _bind_arguments(tool, args, named)
        future = asyncio.run_coroutine_threadsafe(self._open_nested_call(arguments), self._loop)
        nested = await asyncio.wrap_future(future)
        if not nested.has_succeeded:
            await nested.attempt(args, named)
        return nested._get_result()

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        if self.is_on_loop_thread and tool.wraps_coroutine_function:
            return self.call_function(tool, args, named)
        if self.is_on_loop_thread:
            raise MisplacedError(f"{tool.name} is a plain function: make it `async def`, or call it in a thread")
        arguments = _bind_arguments(tool, args, named)
        nested = asyncio.run_coroutine_threadsafe(self._open_nested_call(arguments), self._loop).result()
        if not nested.has_succeeded:
            nested.attempt_blocking(args, named)
        if tool.wraps_coroutine_function and nested._was_awaitable:
            return await_fully(nested._get_result())
        return nested._get_result()

    async def _open_nested_call(self, arguments: CallArguments) -> "ProbedCall":
        """Create a nested call, or reuse a successful one from a previous attempt or with the same key."""
        for earlier in self._unreplayed_successes:
            if earlier.tool is arguments.tool and earlier._arguments.fingerprint == arguments.fingerprint:
                self._unreplayed_successes.remove(earlier)
                return earlier
        nested = ProbedCall(arguments, self._keyed_calls)
        same_key_call = self._keyed_calls.get(nested._keyed_call_id)
        if same_key_call is not None and same_key_call.has_succeeded:
            return same_key_call
        with attribute_sends_to(None):
            await nested.prepare()
        self._nested_calls.append(nested)
        if nested._keyed_call_id:
            self._keyed_calls[nested._keyed_call_id] = nested
        return nested

    def _get_result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.return_value


def _with_detached_callbacks(tool: FencedTool) -> FencedTool:
    """Return a copy of the tool whose undo and lookup can be abandoned if they hang."""
    undo = None if tool.undo is None else partial(call_detached, tool.undo)
    lookup = None if tool.lookup is None else partial(call_detached, tool.lookup)
    return replace(tool, undo=undo, lookup=lookup)


def _bind_arguments(tool: FencedTool, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallArguments:
    arguments = dict(tool.signature.bind(*args, **kwargs).arguments)
    owner = arguments.pop("self", UNSET)
    return CallArguments(tool, arguments, tool.name, instance=owner)


# ---- Intercepting the framework's call to the tool function ----------------------------------------------------------


class _Intercepted(BaseException):
    """Unwinds the framework's stack. As a BaseException it bypasses the framework's retries and error handlers."""


class _Interceptor(PassThroughFence):
    """Captures the arguments passed to the tool function, and runs an attempt of `call` if one is given."""

    def __init__(self, call: ProbedCall | None) -> None:
        self.arguments: CallArguments | None = None
        self._call = call

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self.arguments = _bind_arguments(tool, args, named)
        if self._call is None:
            raise _Intercepted
        await self._call.attempt(args, named)
        return _get_result_or_unwind(self._call)

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self.arguments = _bind_arguments(tool, args, named)
        if self._call is None:
            raise _Intercepted
        if self._call.is_on_loop_thread and tool.wraps_coroutine_function:
            return self.call_function(tool, args, named)
        self._call.attempt_blocking(args, named)
        return _get_result_or_unwind(self._call)


def _get_result_or_unwind(call: ProbedCall) -> Any:
    if call.error is not None:
        raise _Intercepted
    return call.return_value


async def invoke_and_intercept(invoker: ToolInvoker, arguments: Arguments, call: ProbedCall | None) -> CallArguments:
    """Invoke the tool through its framework, and return the converted arguments that its function receives.

    The function runs as an attempt of `call`, or not at all if `call` is None.
    """
    interceptor = _Interceptor(call)
    result = None
    try:
        with interceptor.intercept_calls():
            result = await invoker.invoke(arguments)
    except* _Intercepted:
        pass
    if interceptor.arguments is None:
        raise UsageError(f"the framework did not call the function of {invoker.tool.name}: {result!s:.300}")
    return interceptor.arguments
