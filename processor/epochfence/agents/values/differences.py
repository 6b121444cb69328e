"""Classify the differences between a logged JSON value and the current one.

Callers use this to tell a real change of value (seat 12, seat 14) from the effect of a deploy (a new field with a
default). That decides whether a retry is the same call, and whether an undo would get the tool's original arguments.

Throughout, `stored` and `current` are JSON, and `value` is the Python object behind `current`. It is needed to tell
class fields from dict keys, and defaults from explicit values.
"""

from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal, InvalidOperation
from enum import Enum
from typing import Any

from epochfence.agents.values.classes import JSON_SCALARS, get_field_values, get_tuple_fields, has_default_value

_NO_VALUE: Any = object()
"""Replaces `value` where a custom serializer's JSON does not mirror the Python structure."""


class Difference(Enum):
    """A kind of difference. Each value is a fragment of an error message about the current code."""

    VALUE_CHANGED = "gives it another value"
    TYPE_CHANGED = "gives it another type"
    DEFAULT_CHANGED = "gives it a default"
    NUMBER_TYPE = "gives the number another type"
    REMOVED = "lacks a part of it"
    ADDED = "needs a part that it did not have"
    ADDED_DEFAULT = "would add a default to it"
    ADDED_NONE = "adds an empty field to it"


def iter_differences(stored: Any, current: Any, value: Any, *, is_code_same: bool = False) -> Iterator[Difference]:
    """Yield the differences between two JSON values, recursively.

    `is_code_same` means that the tool's signature is unchanged, so any difference outside a class is a change of value.
    A new dict key is the exception, because the caller may have built the dict from a class that changed.
    """
    if isinstance(stored, dict) and isinstance(current, dict):
        if get_field_values(value) is None:
            yield from _diff_dict(stored, current, value, is_code_same)
        else:
            yield from _diff_fields(stored, current, value)
    elif isinstance(stored, list) and isinstance(current, list) and len(get_tuple_fields(value)) == len(current) > 0:
        yield from _diff_named_tuple(stored, current, value)
    elif isinstance(stored, list) and isinstance(current, list):
        yield from _diff_list(stored, current, value, is_code_same)
    else:
        yield from _diff_leaf(stored, current, value, is_code_same)


def _diff_leaf(stored: Any, current: Any, value: Any, is_code_same: bool) -> Iterator[Difference]:
    if stored == current and isinstance(stored, bool) == isinstance(current, bool):  # in Python, True == 1
        if type(stored) is not type(current):  # 1 and 1.0
            yield Difference.NUMBER_TYPE
    elif _is_equal_decimal(stored, value):  # "1.5" and Decimal("1.50")
        yield Difference.NUMBER_TYPE
    elif not is_code_same and _may_be_retyped(stored, current, value):  # "0042" and 42
        yield Difference.TYPE_CHANGED
    else:
        yield Difference.VALUE_CHANGED


def _is_equal_decimal(stored: Any, value: Any) -> bool:
    if not isinstance(stored, str) or not isinstance(value, Decimal):
        return False
    try:
        return Decimal(stored) == value
    except InvalidOperation:
        return False


def _may_be_retyped(stored: Any, current: Any, value: Any) -> bool:
    if stored is None or current is None:
        return False
    if type(value) not in JSON_SCALARS:  # a datetime, say, may have been a string in another format
        return True
    return type(stored) is not type(current) and {type(stored), type(current)} != {int, float}


def _diff_list(stored: list[Any], current: list[Any], value: Any, is_code_same: bool) -> Iterator[Difference]:
    if len(stored) != len(current):
        yield Difference.VALUE_CHANGED
        return
    has_items = isinstance(value, Sequence) and len(value) == len(current)
    items = value if has_items else [_NO_VALUE] * len(current)
    for stored_item, current_item, item in zip(stored, current, items, strict=True):
        yield from iter_differences(stored_item, current_item, item, is_code_same=is_code_same)


def _diff_named_tuple(stored: list[Any], current: list[Any], value: Any) -> Iterator[Difference]:
    names = get_tuple_fields(value)
    if len(stored) > len(names):
        yield Difference.REMOVED
    yield from _diff_fields(dict(zip(names, stored, strict=False)), dict(zip(names, current, strict=True)), value)


def _diff_dict(stored: dict[str, Any], current: dict[str, Any], value: Any, is_code_same: bool) -> Iterator[Difference]:
    if stored.keys() - current.keys():
        if is_code_same:
            yield Difference.VALUE_CHANGED
        yield Difference.REMOVED
    if current.keys() - stored.keys():
        yield Difference.ADDED
    items = {str(key): item for key, item in value.items()} if isinstance(value, Mapping) else {}
    for key in stored.keys() & current.keys():
        yield from iter_differences(stored[key], current[key], items.get(key, _NO_VALUE), is_code_same=is_code_same)


def _diff_fields(stored: dict[str, Any], current: dict[str, Any], value: Any) -> Iterator[Difference]:
    if stored.keys() - current.keys():
        yield Difference.REMOVED
    fields = value._asdict() if get_tuple_fields(value) else get_field_values(value) or {}
    computed = getattr(type(value), "model_computed_fields", {})
    for name in current.keys() - computed.keys():
        if name not in stored:
            yield _classify_new_field(value, name, current[name])
            continue
        field_value = fields.get(name, _NO_VALUE)
        if isinstance(stored[name], int | float) and (field_value == stored[name]) is True:  # `==` may give an array
            continue  # dataclasses do not coerce, so a float or Decimal field may have been logged as an int
        diffs = set(iter_differences(stored[name], current[name], field_value))
        if Difference.VALUE_CHANGED in diffs and has_default_value(value, name):
            diffs = {Difference.DEFAULT_CHANGED}
        yield from diffs


def _classify_new_field(value: Any, name: str, current: Any) -> Difference:
    if not has_default_value(value, name):
        return Difference.ADDED
    return Difference.ADDED_NONE if current is None else Difference.ADDED_DEFAULT
