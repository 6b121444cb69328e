"""Add the fix to Python's own errors for a wrong argument, or for the wrong one of `with`, `async with` and `await`.

The errors keep their classes. No object gets a stub of a protocol that it does not support, because dependency
injectors choose how to enter an object with `hasattr`, `isinstance` and `inspect.isawaitable`.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, wraps
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, TypeVar, Union, cast, get_args, get_origin, get_type_hints

from epochfence.system.annotations import get_signature

Function = TypeVar("Function", bound=Callable[..., Any])
Class = TypeVar("Class", bound=type)


def suggest_name(name: str, valid_names: Iterable[str]) -> str:
    """Return a sentence with the closest valid name, or else with all of them."""
    from difflib import get_close_matches  # only needed after a mistake
    from textwrap import shorten

    names = list(valid_names)
    listed = shorten(", ".join(names), 300, placeholder=" ...", break_on_hyphens=False) or "(none)"
    matches = get_close_matches(name, names, n=1)
    return f"Did you mean {matches[0]!r}?" if matches else f"Valid names: {listed}"


def explain_arguments(
    usage: str,
    *,
    suggest_keywords: bool = True,
    examples: Mapping[str, str] | None = None,
    redirect: Callable[[str], str | None] = lambda _: None,
) -> Callable[[Function], Function]:
    """If a call fails, name any argument that does not match the signature or its annotation, and show `usage`.

    Nothing is checked before a failure, so a duck-typed argument that works is still accepted.
    `examples` has a correct value for each keyword, which is shown instead of `usage` if that argument is wrong.
    `redirect` takes an unknown keyword, and returns the fix if it belongs elsewhere.
    """

    def decorate(function: Function) -> Function:
        name = function.__qualname__.removesuffix(".__init__")

        def explain(error: Exception, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            signature = get_signature(function)
            try:
                arguments = signature.bind(*args, **kwargs)
            except TypeError as mismatch:
                for keyword in kwargs:
                    if keyword not in signature.parameters and (fix := redirect(keyword)):
                        raise TypeError(f"{name}(): unexpected keyword argument {keyword!r}. {fix}") from None
                problem = _describe_unknown_keyword(signature, kwargs) or str(mismatch)
                if "self" in signature.parameters and not (args and hasattr(args[0], function.__name__)):
                    problem = "call it on an instance, not on the class"
                problem += f"{'' if problem.endswith(('?', '.')) else '.'} Write {usage}"
                raise TypeError(f"{name}(): {problem if suggest_keywords else usage}") from None
            if problems := dict(_describe_wrong_types(function, arguments)):
                fixes = [f"{keyword}={value}" for keyword, value in (examples or {}).items() if keyword in problems]
                fix = f"{'Write ' if suggest_keywords else ''}{', '.join(fixes) or usage}"
                error.add_note(f"{name}(): {'; '.join(problems.values())}. {fix}")

        @wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            try:
                return function(*args, **kwargs)
            except (TypeError, AttributeError) as error:
                explain(error, args, kwargs)
                raise

        @wraps(function)
        async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
            try:
                return await function(*args, **kwargs)
            except (TypeError, AttributeError) as error:
                explain(error, args, kwargs)
                raise

        return cast(Function, async_wrapper if inspect.iscoroutinefunction(function) else wrapper)

    return decorate


def _describe_unknown_keyword(signature: inspect.Signature, keywords: Iterable[str]) -> str | None:
    parameters = signature.parameters
    unknown = [name for name in keywords if name not in parameters]
    if not unknown or any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return None
    valid_names = [name for name in parameters if name not in ("self", "cls", "function")]
    return f"unexpected keyword argument {unknown[0]!r}. {suggest_name(unknown[0], valid_names)}"


def _describe_wrong_types(function: Callable[..., Any], bound: inspect.BoundArguments) -> Iterator[tuple[str, str]]:
    """Yield (parameter, problem). Compare only outer types, and never quote a value, which may be secret."""
    namespace = inspect.unwrap(function).__globals__
    for name, value in bound.arguments.items():
        parameter = bound.signature.parameters[name]
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if is_variadic or parameter.annotation is parameter.empty:
            continue
        try:
            classes = _resolve_classes(parameter.annotation, namespace)
            if isinstance(value, classes) or (float in classes and isinstance(value, int)):
                continue
        except (NameError, TypeError, AttributeError):  # imported only for type checking, or Any, a Literal, a Protocol
            continue
        expected = " or ".join("None" if cls is NoneType else cls.__name__ for cls in classes)
        actual = f"the class {value.__name__}" if isinstance(value, type) else type(value).__name__
        yield name, f"{name} must be {expected}, not {actual}"


def _resolve_classes(annotation: Any, namespace: dict[str, Any]) -> tuple[type, ...]:
    """Turn "list[str] | None" into (list, NoneType)."""
    hint = get_type_hints(SimpleNamespace(__annotations__={"value": annotation}), namespace)["value"]
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    return tuple(get_origin(member) or member for member in members)


def explain_in_note(advice: str) -> Callable[[Function], Function]:
    """Like `explain_arguments`, but keep Python's message. For calls inside a tool, whose errors a model may read."""

    def decorate(function: Function) -> Function:
        @wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            try:
                return function(*args, **kwargs)
            except (TypeError, AttributeError) as error:
                error.add_note(advice)
                raise

        return cast(Function, wrapper)

    return decorate


def explain_missing_attribute(value: object, attribute: str, advice: str) -> None:
    """Raise Python's own AttributeError if `value` lacks the attribute, with `advice` as a note.

    For code that runs inside a tool, where an error's class is stored in the log and a model may read its message.
    """
    try:
        getattr(value, attribute)
    except AttributeError as error:
        error.add_note(advice)
        raise


def explain_attributes(get_usage: Callable[[], str]) -> Callable[[Class], Class]:
    """Add a note on the use of a class to the AttributeError for any attribute that an instance lacks."""

    def decorate(cls: Any) -> Any:
        def get_missing(self: object, name: str) -> object:
            parent = super(cls, self)  # a subclass may mix in a `__getattr__` of its own
            try:
                return getattr(parent, "__getattr__", parent.__getattribute__)(name)
            except AttributeError as error:
                if not any(name in vars(base) for base in type(self).__mro__):  # otherwise a property has failed
                    error.add_note(get_usage())
                raise

        cls.__getattr__ = get_missing
        return cls

    return decorate


def explain_context(usage: str) -> Callable[[Function], Function]:
    """Put `usage` in the class name of the context manager that a function returns.

    Python quotes that name for every misuse: the wrong kind of `with`, `await`, and reading an attribute. An
    AttributeError shows only its first 50 characters.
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

    def __set_name__(self, owner: type, name: str) -> None:
        self._owner: Any = owner
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> object:
        parent = super(self._owner, owner if instance is None else instance)
        if method := getattr(parent, self._name, None):  # a subclass may mix in the real method
            return method
        raise UnsupportedProtocolError(self._message)
