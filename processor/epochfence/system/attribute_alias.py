"""Give an attribute a second name.

A released dataclass field cannot be renamed: its name is also a constructor keyword, a key of `asdict()` and a part of
every pickle. An alias lets the code that uses such a field call it what it is:

    @dataclass
    class Request:
        outer: Run | None
        parent = Alias[Run | None]("outer")
"""

from typing import Generic, TypeVar, cast

T = TypeVar("T")


class Alias(Generic[T]):
    """A descriptor that reads and writes the attribute `name`. Without an annotation, it is no dataclass field."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.__doc__ = f"The same as `{name}`."

    def __get__(self, instance: object, owner: type | None = None) -> T:
        return cast(T, self if instance is None else getattr(instance, self._name))

    def __set__(self, instance: object, value: T) -> None:
        setattr(instance, self._name, value)
