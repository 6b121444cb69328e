"""Handle user functions that return before their body has run.

A synchronous decorator around `async def` returns a coroutine, and so does a forgotten `await`. Treating that as
success would record an effect that never happened. Awaitables are therefore awaited as part of the attempt, while
generator functions and unstarted coroutines inside containers are errors.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator
from dataclasses import is_dataclass
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

from epochfence.clients.bodies import NoBodyError
from epochfence.errors import UsageError

_DEEPEST = 3
"""How deep to search lists, dicts and dataclasses for coroutines and generators."""


async def run_to_end(returned: Any) -> Any:
    """Await until the result is not awaitable, or resolves to itself, as some ORM records do."""
    while inspect.isawaitable(returned):
        work = returned
        returned = await work
        if returned is work:
            break
    return returned


def require_has_run(function: Callable[..., Any], returned: object) -> None:
    """Raise NoBodyError if the function is a generator, or its result contains an unstarted coroutine."""
    for part in _lazy_parts(returned, _DEEPEST):
        if _is_own_generator(function, part):
            raise NoBodyError(returned, "the tool's body has not run. It must return its answer, not yield it")
        if inspect.iscoroutine(part) and inspect.getcoroutinestate(part) == inspect.CORO_CREATED:
            raise NoBodyError(returned, "a coroutine in it has not run. Await it in the tool")


def truth_of(answer: object) -> bool:
    """Convert a predicate's result to bool. Raises UsageError for an awaitable, which would always be truthy."""
    if inspect.isawaitable(answer):
        raise UsageError("a predicate has returned an awaitable: make it a plain function")
    return bool(answer)


def _is_own_generator(function: Callable[..., Any], returned: object) -> bool:
    if inspect.isgenerator(returned):
        return inspect.isgeneratorfunction(inspect.unwrap(function))
    return inspect.isasyncgen(returned) and inspect.isasyncgenfunction(inspect.unwrap(function))


def _lazy_parts(value: Any, levels: int) -> Iterator[object]:
    if isinstance(value, CoroutineType | GeneratorType | AsyncGeneratorType):
        yield value
    elif levels:
        for item in _items_of(value):
            yield from _lazy_parts(item, levels - 1)


def _items_of(value: Any) -> Iterable[object]:
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list | tuple):
        return value
    return vars(value).values() if is_dataclass(value) and hasattr(value, "__dict__") else ()
