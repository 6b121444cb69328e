"""Simulates one fenced call for the probe, without a log or a processor.

Scenarios run a `ProbedCall`'s attempts, undo and lookup (the user's search for the call's effect) in any order.
Arguments and results pass through the fence's real serialization, so the undo and the lookup see only what they would
get from the log. A refusal is a failure that the tool declares to have had no effect.
"""

import asyncio
import inspect
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from epochfence.agents.fenced_call import serialize_before
from epochfence.agents.identity.call_identity import list_key_call_ids
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.undo_and_lookup import to_runtime_tool
from epochfence.agents.values.answers import serialize_result
from epochfence.agents.values.arguments import CallArguments
from epochfence.calls.tools import Effect, PersonNeeded
from epochfence.clients.attempt_verdict import AttemptVerdict, classify_attempt
from epochfence.clients.bodies import as_bytes
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.returned_work import await_fully, require_has_run
from epochfence.clients.token import FenceToken
from epochfence.errors import MisplacedError, UsageError
from epochfence.system.event_loops import find_running_loop
from epochfence.testing.direct_calls import DirectCall, StandIn
from epochfence.testing.probing.exchanges import Traffic
from epochfence.testing.probing.invoking import Arguments, Invoker
from epochfence.testing.probing.sockets import sending_as
from epochfence.testing.probing.workers import call_detached


class ProbedCall(StandIn):
    """A call and its serialized values. It also acts as the fence for nested calls that its function makes.

    `keyed_calls` is shared by all calls of a scenario. It holds the nested calls that have a deduplication key and have
    not been undone, by call id.
    """

    def __init__(self, given: CallArguments, keyed: "dict[str, ProbedCall]") -> None:
        self.tool = given.tool
        self.answer: bytes | None = None
        """The serialized result of the latest successful attempt."""
        self.returned: Any = None
        self.error: Exception | None = None
        self.is_refused = False
        """Whether the tool declares that the latest attempt had no effect."""
        self.traffic: Traffic | None = None
        """Records the next attempt's network exchanges. None for nested calls, which are recovered separately."""
        self._given = given
        self._keyed = keyed
        self._key_id = ""
        if self.tool.key is not None:
            self._key_id = list_key_call_ids(given, self.tool.key, [], None)[0]
        self._running = replace(DirectCall.new(self.tool), arguments=given.body, attempt=0)
        self._core = to_runtime_tool(_detached(self.tool), "")
        self._loop = asyncio.get_running_loop()
        self._before: bytes | None = None
        self._labels: dict[str, str] = {}
        self._epoch = 1
        self._was_awaitable = False
        self._inner: list[ProbedCall] = []
        self._replayable: list[ProbedCall] = []

    @property
    def has_succeeded(self) -> bool:
        """Whether the latest attempt returned a result other than a refusal."""
        return self.answer is not None and self.error is None and not self.is_refused

    @property
    def has_inner_calls(self) -> bool:
        return bool(self._inner)

    @property
    def may_be_retried(self) -> bool:
        """Whether the fence would retry the latest attempt, provided that a retry cannot duplicate the effect."""
        attempts = self._running.attempt
        verdict = classify_attempt(
            self.error,
            is_declared_no_effect=self.is_refused,
            earlier_in_doubt=attempts > 1,
            trusts_own_status=self._core.trusts_own_status,
        )
        return verdict is AttemptVerdict.IN_DOUBT and self._core.finishes and self._core.has_attempt_after(attempts)

    async def open(self) -> None:
        """Run the tool's `resource`, `labels` and `before` callbacks, as the fence does before the first attempt."""
        tool = self.tool
        values = self._given.values
        if tool.resource is not None:
            await call_detached(tool.resource, values)
        if tool.labels is not None:
            labels = await call_detached(tool.labels, values) or {}
            self._labels = {str(name): str(value) for name, value in labels.items()}
        if tool.before is not None:
            self._before = as_bytes(serialize_before(tool, await call_detached(tool.before, values)))

    async def attempt(self, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        """Run one attempt of an async tool."""
        with self._trying():
            self.returned = await await_fully(self.tool.function(*args, **named))

    def attempt_blocking(self, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        """Run one attempt of a sync tool. If it returns an awaitable, await that on the probe's event loop."""
        with self._trying():
            self.returned = self.tool.function(*args, **named)
            self._was_awaitable = inspect.isawaitable(self.returned)
            if self._was_awaitable and self.is_in_own_loop:
                raise MisplacedError(f"{self.tool.name} is a plain function: make it `async def`")
            if self._was_awaitable:
                self.returned = asyncio.run_coroutine_threadsafe(await_fully(self.returned), self._loop).result()

    @property
    def is_in_own_loop(self) -> bool:
        """Whether this thread runs the probe's event loop, which `attempt_blocking` would block."""
        return find_running_loop() is self._loop

    @contextmanager
    def _trying(self) -> Iterator[None]:
        """Set up an attempt and record its outcome. The block sets `return_value`; exceptions go to `error`."""
        deadline_s = self._loop.time() + self.tool.timeout_ms / 1000
        self._running = replace(self._running, attempt=self._running.attempt + 1, deadline_s=deadline_s)
        self._replayable = [inner for inner in self._inner if inner.has_succeeded]
        self.error = None
        try:
            with self.receiving(self._running), sending_as(self.traffic):
                yield
                is_lazy = inspect.isgenerator(self.returned) or isinstance(self.returned, map)
                if is_lazy and not self.tool.forms["return"].is_annotated:
                    self.returned = list(self.returned)
            require_has_run(self.tool.function, self.returned)
            self.is_refused = self.tool.refused is not None and bool(self.tool.refused(self.returned))
            if not self.is_refused:
                _, self.answer = serialize_result(self.tool.forms["return"], self.returned)
        except Exception as error:  # noqa: BLE001 - the scenario inspects it
            self.error = error
            self.is_refused = self.tool.declared_errors.covers(error)

    # ---- Undo and lookup ---------------------------------------------------------------------------------------------

    async def look_up(self) -> bytes | None:
        """Run the tool's lookup. Return the serialized result, or None if it finds no effect."""
        assert self._core.lookup is not None
        try:
            return await self._core.lookup(self._effect(None))
        except NoEffect:
            return None

    async def undo(self, *, with_answer: bool) -> None:
        """Undo the nested calls and then this one. Like the fence, fall back to the lookup if there is no result."""
        await self.undo_inner_calls(with_answer=with_answer)
        if self._core.undo is None:
            raise PersonNeeded(f"the inner call {self.tool.name} has no undo")
        self._epoch += 1
        answer = self.answer if with_answer else None
        if answer is None and self._core.lookup is not None:
            with suppress(Exception):
                answer = await self.look_up()
        await self._core.undo(self._effect(answer))
        self._keyed.pop(self._key_id, None)

    async def undo_inner_calls(self, *, with_answer: bool) -> None:
        """Undo the nested calls that may have had an effect, newest first."""
        for inner in reversed(self._inner):
            if inner.is_refused:
                await inner.undo_inner_calls(with_answer=with_answer)
            else:
                await inner.undo(with_answer=with_answer)

    def _effect(self, answer: bytes | None) -> Effect:
        call = self._running
        key = call.idempotency_key
        run = CompensationRun(
            call_id=call.call_id,
            tool=call.tool,
            arguments=call.arguments,
            evidence=answer,
            token=FenceToken(call.token.incarnation, self._epoch),
            idempotency_key=f"{key}:compensate",
            call_idempotency_key=key,
            execution_id=call.execution_id,
            deadline_s=self._loop.time() + self.tool.timeout_ms / 1000,
            attempt=1,
        )
        return Effect(call.call_id, self._given.body, key, answer, self._before, self._labels, is_last=True, run=run)

    # ---- Nested calls ------------------------------------------------------------------------------------------------

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Make a nested call to an async tool."""
        opening = asyncio.run_coroutine_threadsafe(self._open_inner(_given(tool, args, named)), self._loop)
        inner = await asyncio.wrap_future(opening)
        if not inner.has_succeeded:
            await inner.attempt(args, named)
        return inner._result()

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Make a nested call to a sync tool."""
        if self.is_in_own_loop and tool.wraps_coroutine_function:
            return self.call_function(tool, args, named)
        if self.is_in_own_loop:
            raise MisplacedError(f"{tool.name} is a plain function: make it `async def`, or call it in a thread")
        inner = asyncio.run_coroutine_threadsafe(self._open_inner(_given(tool, args, named)), self._loop).result()
        if not inner.has_succeeded:
            inner.attempt_blocking(args, named)
        if tool.wraps_coroutine_function and inner._was_awaitable:
            return await_fully(inner._result())
        return inner._result()

    async def _open_inner(self, given: CallArguments) -> "ProbedCall":
        """Create a nested call, or reuse a successful one from a previous attempt or with the same key."""
        for earlier in self._replayable:
            if earlier.tool is given.tool and earlier._given.fingerprint == given.fingerprint:
                self._replayable.remove(earlier)
                return earlier
        inner = ProbedCall(given, self._keyed)
        same_key = self._keyed.get(inner._key_id)
        if same_key is not None and same_key.has_succeeded:
            return same_key
        with sending_as(None):
            await inner.open()
        self._inner.append(inner)
        if inner._key_id:
            self._keyed[inner._key_id] = inner
        return inner

    def _result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.returned


def _detached(tool: FencedTool) -> FencedTool:
    """Return a copy of the tool whose undo and lookup can be abandoned if they hang."""
    undo = None if tool.undo is None else partial(call_detached, tool.undo)
    lookup = None if tool.lookup is None else partial(call_detached, tool.lookup)
    return replace(tool, undo=undo, lookup=lookup)


def _given(tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> CallArguments:
    arguments = dict(tool.signature.bind(*args, **named).arguments)
    owner = arguments.pop("self", UNSET)
    return CallArguments(tool, arguments, tool.name, instance=owner)


# ---- Intercepting the framework's call to the tool function ----------------------------------------------------------


class _Intercepted(BaseException):
    """Unwinds the framework's stack. As a BaseException it bypasses the framework's retries and error handlers."""


class _Interceptor(StandIn):
    """Captures the arguments passed to the tool function, and runs an attempt of `call` if one is given."""

    def __init__(self, call: ProbedCall | None) -> None:
        self.given: CallArguments | None = None
        self._call = call

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self.given = _given(tool, args, named)
        if self._call is None:
            raise _Intercepted
        await self._call.attempt(args, named)
        return _answer_of(self._call)

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self.given = _given(tool, args, named)
        if self._call is None:
            raise _Intercepted
        if self._call.is_in_own_loop and tool.wraps_coroutine_function:
            return self.call_function(tool, args, named)
        self._call.attempt_blocking(args, named)
        return _answer_of(self._call)


def _answer_of(call: ProbedCall) -> Any:
    if call.error is not None:
        raise _Intercepted
    return call.returned


async def reach_function(invoker: Invoker, arguments: Arguments, call: ProbedCall | None) -> CallArguments:
    """Invoke the tool through its framework, and return the converted arguments that its function receives.

    The function runs as an attempt of `call`, or not at all if `call` is None.
    """
    interceptor = _Interceptor(call)
    answer = None
    try:
        with interceptor.receiving():
            answer = await invoker.invoke(arguments)
    except* _Intercepted:
        pass
    if interceptor.given is None:
        raise UsageError(f"the framework did not call the function of {invoker.tool.name}: {answer!s:.300}")
    return interceptor.given
