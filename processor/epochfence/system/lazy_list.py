"""A lazily computed list."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

Item = TypeVar("Item")


class LazyList(Sequence[Item]):
    """A read-only sequence that calls `factory` on first access and caches the result."""

    def __init__(self, factory: Callable[[], list[Item]]) -> None:
        self._factory = factory
        self._items: list[Item] | None = None

    def _load(self) -> list[Item]:
        if self._items is None:
            self._items = self._factory()
        return self._items

    def __len__(self) -> int:
        return len(self._load())

    def __getitem__(self, index: Any) -> Any:
        return self._load()[index]

    def __iter__(self) -> Iterator[Item]:
        return iter(self._load())

    def __contains__(self, item: object) -> bool:
        return item in self._load()
