"""A function that returns has not always run. An ordinary decorator around `async def` returns a coroutine, and so does
a forgotten `await`. Such work is awaited within the attempt. Work that cannot be awaited is an error.
"""

import inspect
from collections.abc import Callable
from typing import Any

from epochfence.clients.bodies import NoBodyError

_DEEPEST = 3
"""The levels of lists and dicts in which a coroutine is looked for."""


async def run_to_end(returned: Any) -> Any:
    """Await a value until it is no more work. Some records of ORMs are awaitable, and give themselves."""
    while inspect.isawaitable(returned):
        work = returned
        returned = await work
        if returned is work:
            break
    return returned


def require_has_run(function: Callable[..., Any], returned: object) -> None:
    """Raise NoBodyError for the generator of the function's own body, and for a collection with a coroutine."""
    if _is_own_generator(function, returned):
        raise NoBodyError(returned, "the tool's body has not run. It must return its answer, not yield it")
    if _holds_coroutine(returned, _DEEPEST):
        raise NoBodyError(returned, "a coroutine in it has not run. Await it in the tool")


def _is_own_generator(function: Callable[..., Any], returned: object) -> bool:
    if inspect.isgenerator(returned):
        return inspect.isgeneratorfunction(inspect.unwrap(function))
    return inspect.isasyncgen(returned) and inspect.isasyncgenfunction(inspect.unwrap(function))


def _holds_coroutine(value: object, levels: int) -> bool:
    if not isinstance(value, dict | list | tuple):
        return inspect.iscoroutine(value) and inspect.getcoroutinestate(value) == inspect.CORO_CREATED
    items = value.values() if isinstance(value, dict) else value
    return levels > 0 and any(_holds_coroutine(item, levels - 1) for item in items)
