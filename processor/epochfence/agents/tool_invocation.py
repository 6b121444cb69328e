"""Adapt a user's `@fenced` function to the call runtime, which deals only in bytes and needs to know what to undo.

`Fence` passes the callback from `build_body` to the runtime, which invokes it once per attempt. The callback runs the
function and translates how it ended. Raising `NoEffect` tells the runtime that this attempt left nothing to undo.

    The function...                                    The callback...
    returns "booked"                                   returns the JSON {"returned": "booked"}
    returns a value that its `refused` option matches  raises NoEffect with that value
    raises an error that its `no_effect` option lists  raises NoEffect with that error
    raises or returns an interrupt                     raises NoEffect({"asks": True})
    raises anything else                               lets it propagate: the effect is unknown

An *interrupt* is an agent framework's way for a tool to stop and ask the user for input.

Errors are stored in the log, and their messages may quote an *unlogged* argument such as a password. Such values are
kept out by `withhold_sensitive_message` and `mask`.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.option_hints import warn_of_failed_callback
from epochfence.agents.scope.awaiters import WaiterTracker
from epochfence.agents.scope.call_sites import CallSite, create_tool_site, enter_site
from epochfence.agents.tool_errors.masking import Mask, collect_secret_fragments, is_client
from epochfence.agents.tool_errors.stored_errors import serialize_error
from epochfence.agents.tool_options import UNSET, FencedTool, FenceInterface
from epochfence.agents.values.answers import CONVERTED, NOT_STORED, mark_awaited, serialize_result
from epochfence.agents.values.arguments import CallArguments
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.clients.function_runner import NoEffect, should_record_messages
from epochfence.clients.lazy_results import await_fully, require_has_run, to_sync_bool
from epochfence.clients.tool_errors.messages import withhold_message
from epochfence.errors import UsageError
from epochfence.protocol.conventions.no_effect import NOT_STARTED_PAYLOAD


class ToolInvocation:
    """Runs one call's attempts in this process, and keeps the original objects that the function returned or raised.

    Serializing loses detail, so `ResultConverter` reads these originals once the call has ended. There are none if the
    function did not run here, as when a repeated call gets its result from the log.
    """

    def __init__(
        self,
        fence: FenceInterface,
        bridge: RuntimeBridge,
        tool: FencedTool,
        arguments: CallArguments,
        site: CallSite | None,
        waiter_tracker: WaiterTracker | None,
    ) -> None:
        self._fence = fence
        self._bridge = bridge
        self.tool = tool
        self.arguments = arguments
        self.site = site  # where the call is made: the model's tool calls and fenced calls that enclose it
        self._waiter_tracker = waiter_tracker
        model_calls = () if site is None else site.model_calls
        self.interrupt_types = tuple(interrupt for enclosing in model_calls for interrupt in enclosing.call.asks)

        # Set by the attempts.
        self._run: ToolExecution | None = None  # the runtime's state of the call
        self.return_value: Any = UNSET
        self.error: BaseException | None = None
        self.success_payload: bytes | None = None
        """`return_value` serialized, if it is a success. The log may still accept a different attempt's result."""
        self.was_awaitable = False

    def build_body(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[ExecutionContext], Any]:
        """Return the callback for one attempt.

        A sync function may still return an awaitable, for example if it decorates an `async def`. Its work is not done
        yet, so `sync_body` returns `finish_awaitable` to be awaited as part of the same attempt.
        """

        async def async_body(call: ExecutionContext) -> bytes:
            _require_not_aborted(call)
            bound = self._bind_arguments(args, kwargs)
            with self._classify_tool_errors(), self.enter_tool_site(call):
                value = self._drain_if_lazy(await await_fully(bound()))
            return self._record_and_serialize(value)

        async def finish_awaitable(awaitable: Awaitable[Any], site: CallSite) -> bytes:
            with self._classify_tool_errors(), enter_site(site):
                value = self._drain_if_lazy(await await_fully(awaitable))
            return self._record_and_serialize(value, was_awaitable=True)

        def sync_body(call: ExecutionContext) -> bytes | Awaitable[bytes]:
            _require_not_aborted(call)
            bound = self._bind_arguments(args, kwargs)
            site = self._start_attempt(call)
            with self._classify_tool_errors(), enter_site(site):
                value = self._drain_if_lazy(bound())
            return finish_awaitable(value, site) if inspect.isawaitable(value) else self._record_and_serialize(value)

        return async_body if inspect.iscoroutinefunction(self.tool.function) else sync_body

    def enter_tool_site(self, call: ExecutionContext) -> AbstractContextManager[None]:
        """Return a context manager in which other fenced calls become nested calls of this one."""
        return enter_site(self._start_attempt(call))

    def _start_attempt(self, call: ExecutionContext) -> CallSite:
        """Record the start of an attempt, and return the call site for its nested calls."""
        if self._waiter_tracker is not None:
            # An enclosing transaction detects that it has stopped waiting for this call by a drop in the number of
            # waiters. Count them again now, since a thread can make the call before anyone has started to wait.
            self._waiter_tracker.snapshot()
        self._run = call.run
        # An error of this call can propagate through the calls that enclose it, so they must hide these values too.
        for value in self.arguments.unlogged_values:
            for run in call.run.chain:  # this call and those that enclose it
                run.unlogged_arguments[id(value)] = value
        return create_tool_site(self._fence, call, self.tool.name, self.site, is_rerun=call.run.is_rerun)

    def _drain_if_lazy(self, value: Any) -> Any:
        """Drain an unannotated tool's generator into a list, so that its code runs within the attempt."""
        is_lazy = inspect.isgenerator(value) or isinstance(value, map)
        return list(value) if is_lazy and not self.tool.forms["return"].is_annotated else value

    def _bind_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[], Any]:
        """Bind the arguments, restoring the logged value of any that an earlier attempt mutated."""
        is_first_attempt = self._run is None
        if is_first_attempt or not (logged := self.arguments.recover_mutated()):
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
            if isinstance(error, self.interrupt_types):
                raise NoEffect({"asks": True}) from error
            if self.tool.declared_errors.covers(error):
                self.tool.declared_errors.warn_if_unchecked(error)
                raise self.build_refusal(error) from error
            self.tool.declared_errors.suggest_declaration(error)
            raise

    def build_refusal(self, error: BaseException) -> NoEffect:
        """Wrap an error that `no_effect` lists, in a form that is safe to store in the log."""
        self.withhold_sensitive_message(error)
        logs_messages = should_record_messages(self._bridge.runtime.log.connection)
        unlogged = self._collect_unlogged_values()
        return NoEffect(
            serialize_error(error, self.tool.no_effect, logs_messages=logs_messages, unlogged_values=unlogged)
        )

    def _record_and_serialize(self, value: Any, *, was_awaitable: bool = False) -> bytes:
        """Keep the return value and return its payload, or raise NoEffect as in the module's table."""
        try:
            require_has_run(self.tool.function, value)  # rejects e.g. a coroutine that was never awaited
        except UsageError as error:
            self.error = error
            raise
        self.was_awaitable = was_awaitable
        self.return_value = value
        self.success_payload = None
        if isinstance(value, self.interrupt_types):
            raise NoEffect({"asks": True})
        codec = self.tool.forms["return"]  # based on the return annotation
        stored, payload = serialize_result(codec, value)
        if was_awaitable:
            stored, payload = mark_awaited(stored)
        self._warn_if_lossy(value, stored)
        if self._is_refused(value):
            raise NoEffect(stored | {"refused": True})
        self.success_payload = payload
        return self.success_payload

    def _is_refused(self, value: Any) -> bool:
        try:
            return self.tool.refused is not None and to_sync_bool(self.tool.refused(value))
        except Exception as error:
            warn_of_failed_callback(self.tool, "refused", error)
            raise

    def _warn_if_lossy(self, value: Any, stored: dict[str, Any]) -> None:
        """Warn if a repeated call, which has only the `stored` JSON, would not get `value` back."""
        codec = self.tool.forms["return"]
        if NOT_STORED in stored:
            self.tool.warn_once(
                "this tool's answer cannot be stored, so a repeated call and the undo do not get it",
                why=stored[NOT_STORED],
                what_to_do="return JSON values, a dataclass or a Pydantic model. Convert an iterator to a list",
            )
        elif CONVERTED in stored:
            self.tool.warn_once("this tool's answer is stored as JSON values, so a repeated call gets another type")
        elif codec.is_annotated and not codec.is_lossless(value, stored["returned"], stored.get("shape")):
            self.tool.warn_once(
                "the annotation cannot rebuild this tool's answer, so a repeated call gets another value"
            )

    def withhold_sensitive_message(self, error: BaseException) -> None:
        """Keep the error's message out of the log if this call, a parent or a nested call has unlogged values."""
        if unlogged := self._collect_unlogged_values():
            # If they are all client objects (such as an SDK session) and not data, the error's fields may be stored.
            withhold_message(error, only_clients=all(map(is_client, unlogged)))

    def mask(self, text: str) -> str:
        """Redact the unlogged values of this call, its parents and its nested calls, including partial matches."""
        # `collect_secret_fragments` treats every string in an object without methods as secret, so wrap each value.
        records = [SimpleNamespace(value=value) for value in self._collect_unlogged_values() if not is_client(value)]
        return str(Mask(collect_secret_fragments(records)).apply(self.arguments.redact(text)))

    def _collect_unlogged_values(self) -> list[Any]:
        runs = [] if self._run is None else self._run.chain
        return [*self.arguments.unlogged_values, *(value for run in runs for value in run.unlogged_arguments.values())]


def _require_not_aborted(call: ExecutionContext) -> None:
    """Check again that the call is still wanted, since it may have waited long for a thread or a busy event loop."""
    if call.run.is_too_late_to_start:
        raise NoEffect(NOT_STARTED_PAYLOAD)
