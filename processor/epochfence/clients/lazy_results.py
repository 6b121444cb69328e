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

_MAX_DEPTH = 3
"""How deep to search lists, dicts and dataclasses for coroutines and generators."""


async def await_fully(result: Any) -> Any:
    """Await until the result is not awaitable, or resolves to itself, as some ORM records do."""
    while inspect.isawaitable(result):
        awaitable = result
        result = await awaitable
        if result is awaitable:
            break
    return result


def reject_lazy_result(function: Callable[..., Any], result: object) -> None:
    """Raise NoBodyError if the function is a generator, or its result contains an unstarted coroutine."""
    for lazy_value in find_lazy_values(result):
        if _is_own_generator(function, lazy_value):
            raise NoBodyError(result, "the tool's body has not run. It must return its answer, not yield it")
        if inspect.iscoroutine(lazy_value) and inspect.getcoroutinestate(lazy_value) == inspect.CORO_CREATED:
            raise NoBodyError(result, "a coroutine in it has not run. Await it in the tool")


def to_sync_bool(result: object) -> bool:
    """Convert a predicate's result to bool. Raises UsageError for an awaitable, which would always be truthy."""
    if inspect.isawaitable(result):
        raise UsageError("a predicate has returned an awaitable: make it a plain function")
    return bool(result)


def _is_own_generator(function: Callable[..., Any], result: object) -> bool:
    if inspect.isgenerator(result):
        return inspect.isgeneratorfunction(inspect.unwrap(function))
    return inspect.isasyncgen(result) and inspect.isasyncgenfunction(inspect.unwrap(function))


def find_lazy_values(value: Any, depth: int = _MAX_DEPTH) -> Iterator[object]:
    """Yield the coroutines and generators in a value, or the value if it is one."""
    if isinstance(value, CoroutineType | GeneratorType | AsyncGeneratorType):
        yield value
    elif depth:
        for item in _get_children(value):
            yield from find_lazy_values(item, depth - 1)


def _get_children(value: Any) -> Iterable[object]:
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list | tuple):
        return value
    return vars(value).values() if is_dataclass(value) and hasattr(value, "__dict__") else ()
