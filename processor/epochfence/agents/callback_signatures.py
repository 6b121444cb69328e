"""Refuse a callback whose signature expects one of the tool's arguments.

`undo` and `lookup` get an `Undo`. `key`, `resource`, `before` and `labels` get a dict of all arguments. A
`def cancel(seat: int)` would take the `Undo` for a seat, find none and return normally, so the booking would wrongly
count as undone. For the tool `book(seat)`:

    def cancel(number: int)   refused: its annotation rules out an Undo
    def cancel(seat)          refused: the tool has a parameter of that name
    def cancel(seat: Undo)    accepted
    def cancel(booking)       accepted
"""

import inspect
import typing
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FunctionType, SimpleNamespace, UnionType
from typing import Any

from epochfence.agents.tool_options import UNSET, FencedTool, Undo
from epochfence.errors import UsageError
from epochfence.system.introspection import get_signature

_CUSTOMARY_NAMES = {Undo: ("undo",), dict: ("args", "arguments")}
"""These say what a callback expects, even if the tool has a parameter of the same name, as in `run(command, args)`."""
_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def check_callback(tool: FencedTool, option: str, callback: Callable[..., Any] | None) -> None:
    """Raise UsageError if the function in this option does not expect what it gets."""
    function = None if callback is None or callback is UNSET else _find_function(callback)
    if callback is None or function is None:
        return
    parameter = next(iter(get_signature(callback).parameters.values()))  # `fenced` has checked that there is one
    name = parameter.name
    given = Undo if option in ("undo", "lookup", "after") else dict
    annotation = _resolve_annotation(parameter, function)
    twin = tool.signature.parameters.get(name)
    if twin is not None and (twin.kind in _VARIADIC or name in _CUSTOMARY_NAMES[given]):
        twin = None
    is_like_twin = twin is not None and parameter.annotation in (parameter.empty, twin.annotation)
    if not is_like_twin and not _rules_out(annotation, given):
        return
    what = "an Undo" if given is Undo else "a dict of all arguments"
    raise UsageError(
        f"{tool.name}: the function in {option}= gets {what}, but its parameter {name} expects another value: "
        f"{_format_fix(option, callback, name if twin else None, given)}"
    )


def _format_fix(option: str, callback: object, tool_parameter: str | None, given: type) -> str:
    callee = getattr(callback, "__name__", "")
    callee = callee if callee.isidentifier() else "function"
    variable = _CUSTOMARY_NAMES[given][0]
    if given is dict:
        value, hint = f'args["{tool_parameter or "PARAMETER"}"]', ""
    elif tool_parameter is None:
        value, hint = "undo.uuid", ", or pass it a part of undo.args"
    else:
        value = f'undo.args["{tool_parameter}"]'
        hint = f", and match by undo.uuid too if another call can have the same {tool_parameter}"
    return (
        f"write {option}=lambda {variable}: {callee}({value}){hint}. If it does take the {given.__name__}, name the "
        f"parameter {variable}, and annotate it as {given.__name__} or not at all"
    )


def _find_function(callback: Any) -> FunctionType | None:
    """Unwrap a partial, method or callable object. Return None for a function in C."""
    while isinstance(callback, partial):
        callback = callback.func
    if not inspect.isroutine(callback):
        callback = type(callback).__call__
    function = inspect.unwrap(getattr(callback, "__func__", callback))
    return function if isinstance(function, FunctionType) else None


def _resolve_annotation(parameter: inspect.Parameter, function: FunctionType) -> Any:
    if parameter.annotation is not parameter.empty:
        with suppress(Exception):  # such as a name that is imported only for type checkers
            holder = SimpleNamespace(__annotations__={"value": parameter.annotation})
            return typing.get_type_hints(holder, function.__globals__)["value"]
    return Any


def _rules_out(annotation: Any, given: type) -> bool:
    origin = typing.get_origin(annotation) or annotation
    if origin in (typing.Union, UnionType):
        return all(_rules_out(member, given) for member in typing.get_args(annotation))
    if isinstance(annotation, typing.NewType):
        return _rules_out(annotation.__supertype__, given)
    if origin is typing.Literal:
        return True
    if origin is Any or not isinstance(origin, type) or getattr(origin, "_is_protocol", False):
        return False
    if issubclass(origin, given):  # asked first, because a TypedDict cannot be the second argument
        return False
    return issubclass(origin, dict) or not issubclass(given, origin)
