"""Add the fix to Python's own errors for a misspelt keyword, or for the wrong one of `with`, `async with` and `await`.

These errors remain TypeErrors. No object gets a stub of a protocol that it does not support, because dependency
injectors choose how to enter an object with `hasattr`, `isinstance` and `inspect.isawaitable`.
"""

from collections.abc import Callable, Iterable
from functools import cache, wraps
from typing import Any, NoReturn, TypeVar, cast

from epochfence.system.annotations import get_signature

Function = TypeVar("Function", bound=Callable[..., Any])


def suggest_name(name: str, valid_names: Iterable[str]) -> str:
    """Return a sentence with the closest valid name, or else with all of them."""
    from difflib import get_close_matches  # only needed after a mistake

    names = list(valid_names)
    matches = get_close_matches(name, names, n=1)
    return f"Did you mean {matches[0]!r}?" if matches else f"Valid names: {', '.join(names) or '(none)':.300}"


def explain_arguments(usage: str, *, suggest_keywords: bool = True) -> Callable[[Function], Function]:
    """If a call does not match the function's signature, suggest the right keyword, or else show `usage`."""

    def decorate(function: Function) -> Function:
        @wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            try:
                return function(*args, **kwargs)
            except TypeError:
                signature = get_signature(function)
                try:
                    signature.bind(*args, **kwargs)
                except TypeError as mismatch:
                    problem = f"{mismatch}. Write {usage}"
                    unknown = [name for name in kwargs if name not in signature.parameters]
                    if not suggest_keywords:
                        problem = usage
                    elif unknown:
                        keywords = [name for name in signature.parameters if name not in ("self", "cls", "function")]
                        problem = f"unexpected keyword argument {unknown[0]!r}. {suggest_name(unknown[0], keywords)}"
                    raise TypeError(f"{function.__qualname__.removesuffix('.__init__')}(): {problem}") from None
                raise

        return cast(Function, wrapper)

    return decorate


def explain_context(usage: str) -> Callable[[Function], Function]:
    """Put `usage` in the class name of the context manager that a function returns.

    Python quotes that name for every misuse: the wrong kind of `with`, `await`, and reading an attribute.
    """

    def decorate(function: Function) -> Function:
        class_name = f"{function.__qualname__}() [{usage}]"

        @wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            context = function(*args, **kwargs)
            context.__class__ = _create_subclass(class_name, context.__class__)
            return context

        return cast(Function, wrapper)

    return decorate


@cache
def _create_subclass(name: str, base: type) -> type:
    return type(name, (base,), {})


class UnsupportedProtocolError(TypeError, AttributeError):
    """A TypeError for the statement that needs a special method, and an AttributeError for `hasattr`."""


class UnsupportedMethod:
    """Stands in for a special method that a class lacks, to explain what to use instead."""

    def __init__(self, message: str) -> None:
        self._message = message

    def __get__(self, instance: object, owner: type | None = None) -> NoReturn:
        raise UnsupportedProtocolError(self._message)
