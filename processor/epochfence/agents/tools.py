"""The decorator `fenced`, and one run of a fenced tool: from the fence through an agent framework to the function."""

import asyncio
import inspect
import json
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import cached_property, wraps
from threading import Lock
from typing import TYPE_CHECKING, Any, TypeVar, overload

from epochfence.agents.model_messages import read
from epochfence.clients import CompensationRun, NoEffect, ToolRun, call_ids
from epochfence.errors import UsageError, must_be, must_be_function
from epochfence.logger import Log

if TYPE_CHECKING:
    from epochfence.agents.fence import Fence

log = Log()

Function = TypeVar("Function", bound=Callable[..., Any])

_NOT_SAID: Any = object()
_INNER_FUNCTIONS = ("coroutine", "func", "function", "fn")
"""Attributes in which the frameworks' tool objects keep their function."""


@dataclass(frozen=True)
class Undo:
    """The call to undo. When the undo returns, the effect of the call must be absent.

    `args`: the arguments of the call, as JSON values, with the function's defaults. `result`: the tool's result, or
    None if it never came. `key`: the `this_call().idempotency_key` of the call.
    """

    args: dict[str, Any]
    result: Any
    key: str
    run: CompensationRun = field(repr=False)

    @classmethod
    def of(cls, run: CompensationRun, tool: "FencedTool") -> "Undo":
        """Read the call from the log."""
        result = read(run.evidence).get("returned") if run.evidence else None
        return cls(tool.with_defaults(read(run.arguments)), result, run.call_idempotency_key, run)


@dataclass(eq=False)
class FencedTool:
    """A function under `fenced`, with the options of the decorator."""

    function: Callable[..., Any]
    undo: Callable[[Undo], Any] | None
    timeout_ms: int
    key: Callable[[dict[str, Any]], object] | None
    no_effect: tuple[type[Exception], ...]
    idempotent: bool
    fences: "list[Fence]" = field(default_factory=list, repr=False)
    """The open fences that have this tool, the newest last."""

    @property
    def name(self) -> str:
        """The name of the function. It is also used in the log."""
        return self.function.__name__

    def require_undo(self) -> None:
        """Raise UsageError if `undo` was not given."""
        if self.undo is _NOT_SAID:
            raise UsageError(
                f"{self.name} is fenced and has no undo: write @fenced(undo=…), or undo=None if nothing can undo it, "
                "and a person is asked about each call that is given up"
            )

    @cached_property
    def signature(self) -> inspect.Signature:
        """The function's signature."""
        return inspect.signature(self.function)

    def arguments(self, args: tuple[Any, ...], named: dict[str, Any]) -> dict[str, Any]:
        """The arguments by name. Raises TypeError if they do not fit the function."""
        given = dict(self.signature.bind(*args, **named).arguments)
        given.pop("self", None)
        return given

    def with_defaults(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """The arguments of a call, with the defaults of the missing ones."""
        parameters = self.signature.parameters.values()
        defaults = {each.name: each.default for each in parameters if each.default is not inspect.Parameter.empty}
        return defaults | arguments


def tool_of(given: object) -> FencedTool | None:
    """The fenced tool of a function, or of a framework's tool object for it. None if the function is not fenced."""
    for one in (given, *(getattr(given, name, None) for name in _INNER_FUNCTIONS)):
        tool = getattr(one, "__fenced__", None)
        if isinstance(tool, FencedTool):
            return tool
    return None


@overload
def fenced(function: Function, /) -> Function: ...


@overload
def fenced(
    *,
    undo: Callable[[Undo], Any] | None = ...,
    timeout: float = ...,
    key: Callable[[dict[str, Any]], object] | None = ...,
    no_effect: type[Exception] | tuple[type[Exception], ...] = ...,
    idempotent: bool = ...,
) -> Callable[[Function], Function]: ...


def fenced(
    function: Any = None,
    /,
    *,
    undo: Callable[[Undo], Any] | None = _NOT_SAID,
    timeout: float = 30,
    key: Callable[[dict[str, Any]], object] | None = None,
    no_effect: type[Exception] | tuple[type[Exception], ...] = (),
    idempotent: bool = False,
) -> Any:
    """Put a tool behind the fence. For a framework, the function keeps its name, parameters and docstring.

    - `undo`: removes the effect of a call. It may be called more than once. None: a person is asked instead.
    - `timeout`: seconds until the call is given up.
    - `key`: makes a key from the arguments, such as an order's number. There is only one effect for each key.
    - `no_effect`: exceptions that the function raises only if it had no effect.
    - `idempotent`: the function may start again for the same call, because it honours `this_call().idempotency_key`.
    """
    if function is not None:
        return fenced()(function)
    must_be(int, float, timeout=timeout)
    if undo is not None and undo is not _NOT_SAID:
        must_be_function(undo, "undo")
        _refuse_other_parameters(undo)
    declared = no_effect if isinstance(no_effect, tuple) else (no_effect,)

    def decorate(function: Function) -> Function:
        if not inspect.isroutine(function):
            raise UsageError(f"{function!r:.60} is not a function: write @fenced below the framework's own decorator")
        tool = FencedTool(function, undo, int(timeout * 1000), key, declared, idempotent)
        behind: Function = _behind_the_fence(tool)
        return behind

    return decorate


def _refuse_other_parameters(undo: Callable[..., Any]) -> None:
    """Check the parameters now. At the first undo it would be too late."""
    try:
        signature = inspect.signature(undo)
    except ValueError:  # some functions in C have no signature
        return
    try:
        signature.bind(None)
    except TypeError as error:
        raise UsageError(f"undo is called with one argument, an epochfence.agents.Undo: {error}") from None


def _behind_the_fence(tool: FencedTool) -> Any:
    function = tool.function
    if inspect.iscoroutinefunction(function):

        @wraps(function)
        async def call(*args: Any, **named: Any) -> Any:
            run = _ON_ITS_WAY.get()
            if run is None or run.tool is not tool:

                async def execute() -> Any:
                    return await call(*args, **named)

                return await _fence_of(tool).call(tool, tool.arguments(args, named), execute)
            with run.started():
                return run.keep(await function(*args, **named))
    else:

        @wraps(function)
        def call(*args: Any, **named: Any) -> Any:
            run = _ON_ITS_WAY.get()
            if run is None or run.tool is not tool:
                return _fence_of(tool).call_blocking(tool, tool.arguments(args, named), lambda: call(*args, **named))
            with run.started():
                return run.keep(function(*args, **named))

    call.__fenced__ = tool  # type: ignore[attr-defined]
    return call


def _fence_of(tool: FencedTool) -> "Fence":
    step = CURRENT_STEP.get()
    if step is not None and tool in step.fence.tools.values():
        return step.fence
    if not tool.fences:
        raise UsageError(f"{tool.name} is fenced, and no Fence is open with it: Fence.open([{tool.name}], …)")
    return tool.fences[-1]


# ---- where a call is made -------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class CallIdentity:
    """The place where the model has asked for a call.

    `scope`: the conversation or run. `step`: the model's message. `tool_call_id`: from the model. `ordinal`: the number
    of the call among those with the same tool_call_id in the message.
    """

    scope: str
    step: str
    tool_call_id: str
    ordinal: int = 0

    @property
    def call_id(self) -> str:
        """The call_id. It is the same in every process."""
        return call_ids.for_step(self.scope, self.step, self.tool_call_id, self.ordinal)


class Step:
    """A place in an agent's run where tools are called. Each tool with other arguments is another call of the step.

    `place` is called when a fenced tool is called. The step's first call has this identity.
    """

    def __init__(self, fence: "Fence", place: Callable[[], CallIdentity]) -> None:
        self.fence = fence
        self._place = place
        self._calls: dict[str, int] = {}

    def identity_of(self, tool: FencedTool, arguments: dict[str, Any]) -> CallIdentity:
        """The identity of a call. The same tool and arguments always get the same one."""
        what = f"{tool.name} {json.dumps(arguments, sort_keys=True, default=repr)}"
        return replace(self._place(), ordinal=self._calls.setdefault(what, len(self._calls)))


CURRENT_STEP: ContextVar[Step | None] = ContextVar("epochfence_step", default=None)


# ---- one run --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ErrorAnswer:
    """A framework's answer for a failed tool, if the framework does not raise an error."""

    answer: Any


class AnsweredWithError(Exception):
    """The tool's function has returned, but its framework answers that the tool failed."""


class StartedTwiceError(UsageError):
    """Code between the fence and the tool has called the tool's function a second time."""


class Execution:
    """One run of a tool. Its function may start once. The outcome of the run depends on what the function did."""

    def __init__(
        self, tool: FencedTool, run: ToolRun | None, inner: Step, asks: tuple[type, ...], asked_by: str
    ) -> None:
        self.tool, self.run = tool, run
        self._inner = inner
        self._asks, self._asked_by = asks, asked_by
        self._in_doubt = False
        self._functions: list[Future[None]] = []
        """One future for each start of the function. It is done when the function has ended."""
        self._is_closed = False
        self._starting = Lock()
        self.returned: Any = _NOT_SAID
        self.error: BaseException | None = None
        """The error of the function, or else the error of its framework."""

    @contextmanager
    def by_framework(self) -> "Iterator[Execution]":
        """Around the framework. A call of the tool's function in this block belongs to this run. Raises the error for
        the planner."""
        token = _ON_ITS_WAY.set(self)
        try:
            yield self
        except Exception as error:
            meant = self._failure(error)
            if self.run is None or meant is error:
                raise
            raise meant from error
        finally:
            _ON_ITS_WAY.reset(token)

    @contextmanager
    def started(self) -> "Iterator[None]":
        """Around the function itself. Raises UsageError if it may not start."""
        if self.run is None:
            raise UsageError(f"{self.tool.name}: its key= cannot make a key from these arguments")
        ended = Future[None]()
        ended.set_running_or_notify_cancel()  # so it cannot be cancelled
        with self._starting:
            is_closed, is_again = self._is_closed, bool(self._functions) and not self.tool.idempotent
            if not is_closed and not is_again:
                self._functions.append(ended)
        if is_closed:
            log.error(
                "code between the fence and a tool calls it after its call had ended, and was refused",
                tool=self.tool.name,
                call_id=self.run.call_id,
                what_to_do="leave the deadline to @fenced(timeout=…)",
            )
            raise UsageError(f"{self.tool.name} was not started: its call has ended, because something gave up waiting")
        if is_again:
            log.error(
                "code between the fence and a tool calls it again, and was refused",
                tool=self.tool.name,
                call_id=self.run.call_id,
                what_to_do="put retries outside of the fence",
            )
            raise StartedTwiceError(f"{self.tool.name} was started already: put retries outside of the fence")
        tokens = _ON_ITS_WAY.set(None), _INSIDE.set(self), CURRENT_STEP.set(self._inner)
        try:
            yield
        except BaseException as error:
            self.error = error
            self._in_doubt |= not isinstance(error, (*self.tool.no_effect, *self._asks))
            raise
        finally:
            _ON_ITS_WAY.reset(tokens[0])
            _INSIDE.reset(tokens[1])
            CURRENT_STEP.reset(tokens[2])
            ended.set_result(None)

    def close(self) -> list[Future[None]]:
        """End the run, and return the functions that the framework has started. Later starts are refused.

        A framework may leave a task or a thread behind that calls the function later.
        """
        with self._starting:
            self._is_closed = True
        return self._functions

    async def function_has_ended(self) -> None:
        """End the run, and wait for its functions.

        After a timeout of its own, a framework may leave a function running in a thread. An outcome from before the
        function's end would miss its effect. So the wait cannot be cancelled either.
        """
        cancelled = False
        for function in self.close():
            while not function.done():
                try:
                    await asyncio.wrap_future(function)
                except asyncio.CancelledError:
                    cancelled = True
        if cancelled:
            raise asyncio.CancelledError

    def keep(self, returned: Any) -> Any:
        """Keep the function's result, unless it is a question."""
        if not isinstance(returned, self._asks):
            self.returned = returned
        return returned

    def answer(self, said: Any) -> dict[str, Any]:
        """The payload for the log, from the framework's answer. Raises an error if the run was not a success."""
        if isinstance(said, ErrorAnswer):
            if self.returned is not _NOT_SAID:
                self.error = AnsweredWithError(str(said.answer))
                raise self.error
            said = said.answer
        elif not self._functions:
            log.warning(
                "a fenced tool has an answer, but its function was not called: another function answered",
                tool=self.tool.name,
                what_to_do="give the agent the same function as Fence.open",
            )
        if self.returned is not _NOT_SAID:
            whole = {"returned": self.returned}
            return whole if said is self.returned else whole | {"answer": said}
        if self.error is None:  # the framework has refused the call
            raise NoEffect({"answer": said, "asked_by": self._asked_by})
        raise self._failure(self.error)

    def _failure(self, error: BaseException) -> BaseException:
        """The error for the planner. It is NoEffect if there was certainly no effect.

        If the framework raises another error than the function, that proves nothing about the effect.
        """
        if self.error is None or isinstance(error, self._asks):
            self.error = error
        if self._in_doubt or self.returned is not _NOT_SAID:
            return self.error
        if isinstance(self.error, self._asks):
            return NoEffect({"asks": True})
        return NoEffect(described(self.error, self.tool) | {"asked_by": self._asked_by})


def described(error: BaseException, tool: FencedTool) -> dict[str, Any]:
    """Convert an exception to JSON. `declared_error` converts it back."""
    kind = next((kind for kind in tool.no_effect if isinstance(error, kind)), type(error))
    args = error.args if all(isinstance(one, str | int | bool | None) for one in error.args) else (str(error),)
    return {
        "error": kind.__name__,
        "message": _encodable(str(error)),
        "args": [_encodable(one) if isinstance(one, str) else one for one in args],
    }


def _encodable(text: str) -> str:
    return text.encode(errors="replace").decode()


def declared_error(said: dict[str, Any], tool: FencedTool) -> BaseException | None:
    """The exception that the function has raised in an earlier process, if the tool declares it."""
    for kind in tool.no_effect:
        if kind.__name__ == said.get("error"):
            error = kind.__new__(kind, *said["args"])
            error.args = tuple(said["args"])
            return error
    return None


_ON_ITS_WAY: ContextVar[Execution | None] = ContextVar("epochfence_on_its_way", default=None)
_INSIDE: ContextVar[Execution | None] = ContextVar("epochfence_inside", default=None)


def this_call() -> ToolRun:
    """The present call, for the function of a fenced tool. Send its `idempotency_key` and `token` with each request."""
    inside = _INSIDE.get()
    if inside is None or inside.run is None:
        raise UsageError("this_call() is for the function of a fenced tool, while the fence runs it")
    return inside.run
