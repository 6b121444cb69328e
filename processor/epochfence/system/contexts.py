"""Run a coroutine with other context variables than its caller's, but in the same task.

An undo may run in any process. If it saw the variables of whichever request is around, it would act as that user.
"""

from collections.abc import Awaitable, Coroutine, Generator
from contextvars import Context, ContextVar
from typing import Any, Generic, TypeVar

Value = TypeVar("Value")

_KEPT: list[ContextVar[Any]] = []


def keep_in_empty_context(variable: ContextVar[Value]) -> ContextVar[Value]:
    """Declare that one of our own variables says nothing about a user, and passes into an empty context."""
    _KEPT.append(variable)
    return variable


def create_empty_context() -> Context:
    context = Context()
    for variable in _KEPT:
        context.run(variable.set, variable.get())
    return context


def run_in_empty_context(coroutine: Coroutine[Any, Any, Value]) -> Awaitable[Value]:
    """Tasks and threads that the coroutine starts inherit the empty context. Cancellation reaches it as usual."""
    return _ContextBound(coroutine, create_empty_context())


class _ContextBound(Generic[Value]):
    """A task of its own would do the same, but a SystemExit in it would stop the event loop."""

    def __init__(self, coroutine: Coroutine[Any, Any, Value], context: Context) -> None:
        self._coroutine = coroutine
        self._context = context

    def __await__(self) -> Generator[Any, Any, Value]:
        resume: Any = self._coroutine.send
        sent: Any = None
        while True:
            try:
                future = self._context.run(resume, sent)
            except StopIteration as stop:
                value: Value = stop.value
                return value
            try:
                resume, sent = self._coroutine.send, (yield future)
            except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
                resume, sent = self._coroutine.throw, error
