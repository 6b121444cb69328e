"""Handle user functions that return before their body has run.

A synchronous decorator around `async def` returns a coroutine, and so does a forgotten `await`. Treating that as
success would record an effect that never happened. Awaitables are therefore awaited as part of the attempt, while
generator functions and unstarted coroutines inside containers are errors. Likewise,
`return (send(parcel) for parcel in parcels)` has sent nothing yet. So a generator is read into a list within the
attempt, and one that cannot be is refused.
"""

import inspect
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import is_dataclass
from itertools import islice
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, get_origin

from epochfence.clients.bodies import NoBodyError
from epochfence.errors import UsageError

_MAX_ITEMS = 1_000_000
_SCALARS = (str, int, float, bool, type(None))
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
    for lazy_value in _find_lazy_values(result):
        if _is_own_generator(function, lazy_value):
            raise NoBodyError(result, "the tool's body has not run. It must return its answer, not yield it")
        if inspect.iscoroutine(lazy_value) and inspect.getcoroutinestate(lazy_value) == inspect.CORO_CREATED:
            raise NoBodyError(result, "a coroutine in it has not run. Await it in the tool")


def drain_if_lazy(value: Any) -> Any:
    """Read a generator, or an iterator that can wrap one, into a list. Other iterators, such as files, are kept."""
    is_adapter = isinstance(value, map | filter | zip | enumerate) or type(value).__module__ == "itertools"
    if not inspect.isgenerator(value) and not is_adapter:
        return value
    items = list(islice(value, _MAX_ITEMS + 1))
    if len(items) > _MAX_ITEMS:
        raise UsageError(f"a tool has returned a generator of over {_MAX_ITEMS:,} items. Return a finite list")
    return items


def reject_unread_generator(tool_name: str, value: Any) -> None:
    """Raise UsageError for an async generator, and for an unfinished generator inside a container."""
    for lazy in _find_lazy_values(value):
        if getattr(lazy, "gi_frame", None) or getattr(lazy, "ag_frame", None):  # None once it has finished
            raise UsageError(
                f"the result of {tool_name} has a generator, whose code would run after the call has ended. Read it in "
                "the tool, with list(items) or [item async for item in items]"
            )


def match_iterator_annotation(value: Any, annotation: object) -> Any:
    """Turn a drained list back into a generator if the annotation promises one, so that `next` works on it."""
    if isinstance(value, list) and (get_origin(annotation) or annotation) in (Iterator, Generator):
        return (item for item in value)
    return value


def to_sync_bool(result: object) -> bool:
    """Convert a predicate's result to bool. Raises UsageError for an awaitable, which would always be truthy."""
    if inspect.isawaitable(result):
        raise UsageError("a predicate has returned an awaitable: make it a plain function")
    return bool(result)


def _is_own_generator(function: Callable[..., Any], result: object) -> bool:
    if inspect.isgenerator(result):
        return inspect.isgeneratorfunction(inspect.unwrap(function))
    return inspect.isasyncgen(result) and inspect.isasyncgenfunction(inspect.unwrap(function))


def _find_lazy_values(value: Any, depth: int = _MAX_DEPTH) -> Iterator[object]:
    """Yield the coroutines and generators in a value, or the value if it is one."""
    if isinstance(value, CoroutineType | GeneratorType | AsyncGeneratorType):
        yield value
    elif depth:
        for item in _get_children(value):
            if type(item) not in _SCALARS:
                yield from _find_lazy_values(item, depth - 1)


def _get_children(value: Any) -> Iterable[object]:
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list | tuple):
        return value
    return vars(value).values() if is_dataclass(value) and hasattr(value, "__dict__") else ()
