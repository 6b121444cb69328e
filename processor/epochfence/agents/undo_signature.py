"""Detect an `undo` or `lookup` callback that expects a tool argument instead of an `Undo`.

A callback gets one argument, an `Undo` that describes the call. `def cancel(seat: int)` would take that for a seat,
find none and return normally, so the booking would wrongly count as undone. For the tool `book(seat)`:

    def cancel(number: int)   refused: it is declared to take a plain value, or the tool's own argument
    def cancel(job: Job)      a warning: the annotation may only be inexact
    def cancel(seat)          a warning: the tool has a parameter of that name
    def cancel(seat: Undo)    accepted
    def cancel(booking)       accepted

The signature alone decides whether there is a message, and what it says. Bytecode is read only to spare a callback
from refusal: one that ignores its parameter, or uses it as an Undo, worked in earlier releases and gets the warning.
"""

import dis
import inspect
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields
from functools import partial
from itertools import pairwise
from types import CodeType, FunctionType, SimpleNamespace, UnionType
from typing import Any

from epochfence.agents.tool_options import UNSET, FencedTool, Undo
from epochfence.errors import UsageError
from epochfence.system.annotations import get_signature

_UNDO_FIELDS = frozenset(("uuid", *(field.name for field in fields(Undo))))
_UNDO_USAGE_HINTS = frozenset(("Undo", "args", "uuid", "vars", "asdict"))
_UNDO_PARAMETER_NAMES = ("undo", "u", "call", "context", "ctx")
_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def check_callback(tool: FencedTool, option: str, callback: Callable[..., Any] | None) -> None:
    """Warn or raise UsageError if the callback seems not to expect an Undo. `option` is "undo" or "lookup"."""
    if callback is None or callback is UNSET:
        return
    try:
        parameter = next(iter(get_signature(callback).parameters.values()))  # `fenced` has checked that there is one
    except ValueError:  # some functions in C have no signature
        return
    function = _find_function(callback)
    if function is None:
        return
    name = parameter.name
    annotation = _resolve_annotation(parameter, function)
    tool_parameters = [param.name for param in tool.signature.parameters.values() if param.kind not in _VARIADIC]
    is_named_like_argument = name in tool_parameters and Undo not in (annotation, *typing.get_args(annotation))
    has_other_type = _rules_out_undo(annotation)
    if not is_named_like_argument and not has_other_type:
        return
    problem = f"the function in {option}= gets an Undo, but its parameter {name} seems to expect another value"
    fix = _format_fix(option, callback, name, tool_parameters)
    is_tool_argument = is_named_like_argument and parameter.annotation == tool.signature.parameters[name].annotation
    is_plain_value = not _is_record(annotation) and name not in _UNDO_PARAMETER_NAMES
    if has_other_type and (is_tool_argument or is_plain_value) and not _may_accept_undo(callback, function, name):
        raise UsageError(f"{tool.name}: {problem} ({inspect.formatannotation(annotation)}): {fix}")
    tool.warn_once(problem, what_to_do=fix)


def warn_if_undo_returned_function(tool: FencedTool, result: object) -> None:
    """Warn of `undo=lambda undo: release`, which counts as done without releasing anything."""
    is_lambda = isinstance(tool.undo, FunctionType) and tool.undo.__name__ == "<lambda>"
    if is_lambda and (inspect.isroutine(result) or isinstance(result, partial)):
        tool.warn_once(
            "its undo= returned a function without calling it. If that function is the undo, the effect remains",
            what_to_do="write undo=FUNCTION or undo=lambda undo: FUNCTION(undo.uuid), and remove the effect by hand. "
            "If the undo is correct, write it with `def` to end this warning",
        )


def _format_fix(option: str, callback: object, name: str, tool_parameters: list[str]) -> str:
    callee = getattr(callback, "__name__", "")
    is_lambda = callee == "<lambda>"
    callee = callee if callee.isidentifier() else "function"
    value = "undo.uuid"
    hint = ", or pass it a part of undo.args"
    if name in tool_parameters:
        value = f'undo.args["{name}"]'
        hint = f", and match by undo.uuid too if another call can have the same {name}"
    remedy = "rename the parameter" if is_lambda else "annotate the parameter as Undo"
    return f"write {option}=lambda undo: {callee}({value}){hint}. If it does take the Undo, {remedy}"


def _find_function(callback: Any) -> FunctionType | None:
    """Unwrap a partial, fenced tool, method or callable object."""
    while isinstance(callback, partial):
        callback = callback.func
    if not inspect.isroutine(callback):
        callback = type(callback).__call__
    function = getattr(callback, "__func__", callback)
    if not isinstance(function, FunctionType):
        return None
    fenced_tool = getattr(function, "__fenced__", None)
    if fenced_tool is not None and fenced_tool.function is getattr(function, "__wrapped__", None):
        return _find_function(fenced_tool.function)
    return function


def _resolve_annotation(parameter: inspect.Parameter, function: FunctionType) -> Any:
    if parameter.annotation is not parameter.empty:
        with suppress(Exception):  # such as a name that is imported only for type checkers
            holder = SimpleNamespace(__annotations__={"value": parameter.annotation})
            return typing.get_type_hints(holder, inspect.unwrap(function).__globals__)["value"]
    return Any


def _rules_out_undo(annotation: Any) -> bool:
    origin = typing.get_origin(annotation) or annotation
    if origin in (typing.Union, UnionType):
        return all(map(_rules_out_undo, typing.get_args(annotation)))
    if isinstance(annotation, typing.NewType):
        return _rules_out_undo(annotation.__supertype__)
    if origin is typing.Literal or typing.is_typeddict(origin):
        return True
    if origin is Any or not isinstance(origin, type) or getattr(origin, "_is_protocol", False):
        return False
    return not issubclass(Undo, origin) and not issubclass(origin, Undo)


def _is_record(annotation: Any) -> bool:
    origin = typing.get_origin(annotation) or annotation
    if origin in (typing.Union, UnionType):
        return any(map(_is_record, typing.get_args(annotation)))
    if not isinstance(origin, type) or typing.is_typeddict(origin):
        return False
    return origin in (dict, Mapping) or origin.__module__.partition(".")[0] not in sys.stdlib_module_names


def _may_accept_undo(callback: object, function: FunctionType, name: str) -> bool:
    """Whether a decorator could convert the argument, it is unused, or the callback or a helper reads Undo fields."""
    if hasattr(function, "__wrapped__") or not _may_use_parameter(function, name):
        return True
    names = function.__code__.co_names
    if not _UNDO_USAGE_HINTS.isdisjoint(names):
        return True
    owner = getattr(callback, "__self__", callback)  # a helper may be its method, a global or a closure variable
    referenced = [inspect.getattr_static(owner, reference, function.__globals__.get(reference)) for reference in names]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable is assigned later
            referenced.append(cell.cell_contents)
    referenced += [inspect.getattr_static(client, method, None) for client in referenced for method in names]
    return any(_reads_undo_field(reference) for reference in (function, *referenced) if type(reference) is FunctionType)


def _may_use_parameter(function: FunctionType, name: str) -> bool:
    read_variables = (variable for variable, _ in _iter_variable_reads(function.__code__))
    return name in read_variables


def _reads_undo_field(function: FunctionType) -> bool:
    """Whether the function has an expression such as `call.args` on one of its parameters."""
    code = function.__code__
    parameters = set(code.co_varnames[: code.co_argcount]) - {"self", "cls"}
    return any(variable in parameters and field in _UNDO_FIELDS for variable, field in _iter_variable_reads(code))


def _iter_variable_reads(code: CodeType) -> Iterator[tuple[str, str]]:
    """Yield (variable, attribute or "") per variable load, recognizing `call.args` and `getattr(call, "args")`."""
    for instruction, following in pairwise(dis.get_instructions(code)):
        if "LOAD_FAST" in instruction.opname or instruction.opname == "LOAD_DEREF":
            # Since Python 3.13, one instruction may load two variables.
            *earlier, last = instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval]
            yield from ((variable, "") for variable in earlier)
            yield last, str(following.argval) if following.opname in ("LOAD_ATTR", "LOAD_CONST") else ""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_variable_reads(constant)
