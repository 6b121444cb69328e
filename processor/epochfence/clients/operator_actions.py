"""What `Operator.keep` and its siblings return: an action that runs once it is awaited or iterated."""

import warnings
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator
from functools import wraps
from typing import Any, Generic, ParamSpec, TypeVar

Item = TypeVar("Item")
Parameters = ParamSpec("Parameters")


class Action(AsyncIterator[Item], Generic[Item]):
    """`await` runs it and returns a list of all its items. `async for` yields each as it arrives.

    Python warns of a coroutine that never ran, but not of an async generator. So this class does.
    """

    def __init__(self, name: str, items: AsyncGenerator[Item, None]) -> None:
        self._name = name
        self._items = items
        self._is_used = False

    async def __anext__(self) -> Item:
        self._is_used = True
        return await anext(self._items)

    def __await__(self) -> Generator[Any, None, list[Item]]:
        return self._collect().__await__()

    async def _collect(self) -> list[Item]:
        return [item async for item in self]

    async def aclose(self) -> None:
        self._is_used = True
        await self._items.aclose()

    def __del__(self) -> None:
        if not self._is_used:
            warnings.warn(f"{self._name} was never awaited, so nothing was sent", RuntimeWarning, stacklevel=2)


def action(method: Callable[Parameters, AsyncGenerator[Item, None]]) -> Callable[Parameters, Action[Item]]:
    @wraps(method)
    def create_action(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Action[Item]:
        return Action(method.__qualname__, method(*args, **kwargs))

    return create_action
