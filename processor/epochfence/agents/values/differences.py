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

from epochfence.agents.values.classes import has_its_default, names_in_tuple, parts_of

_JSON_LEAVES = (str, int, float, bool, type(None))
_NO_VALUE: Any = object()
"""Replaces `value` where a custom serializer's JSON does not mirror the Python structure."""


class Difference(Enum):
    """A kind of difference. Each value is a fragment of an error message about the current code."""

    OTHER_VALUE = "gives it another value"
    OTHER_FORM = "gives it another type"
    OTHER_DEFAULT = "gives it a default"
    NUMBER_TYPE = "gives the number another type"
    REMOVED = "lacks a part of it"
    ADDED = "needs a part that it did not have"
    ADDED_DEFAULT = "would add a default to it"
    ADDED_NONE = "adds an empty field to it"


def differences(stored: Any, form: Any, value: Any, *, is_code_same: bool = False) -> Iterator[Difference]:
    """Yield the differences between two JSON values, recursively.

    `is_code_same` means that the tool's signature is unchanged, so any difference outside a class is a change of value.
    A new dict key is the exception, because the caller may have built the dict from a class that changed.
    """
    if isinstance(stored, dict) and isinstance(form, dict):
        if parts_of(value) is None:
            yield from _of_dict(stored, form, value, is_code_same)
        else:
            yield from _of_fields(stored, form, value)
    elif isinstance(stored, list) and isinstance(form, list) and len(names_in_tuple(value)) == len(form) > 0:
        yield from _of_named_tuple(stored, form, value)
    elif isinstance(stored, list) and isinstance(form, list):
        yield from _of_list(stored, form, value, is_code_same)
    elif stored != form and _is_equal_decimal(stored, value):
        yield Difference.NUMBER_TYPE
    elif stored != form or isinstance(stored, bool) != isinstance(form, bool):
        is_choice = is_code_same or _are_of_one_type(stored, form, value)
        yield Difference.OTHER_VALUE if is_choice else Difference.OTHER_FORM
    elif type(stored) is not type(form):
        yield Difference.NUMBER_TYPE


def _is_equal_decimal(stored: Any, value: Any) -> bool:
    """Return whether a stored string equals a Decimal numerically, like "1.5" and 1.50."""
    if not isinstance(stored, str) or not isinstance(value, Decimal):
        return False
    try:
        return Decimal(stored) == value
    except InvalidOperation:
        return False


def _are_of_one_type(stored: Any, form: Any, value: Any) -> bool:
    """Return False if the two could be one value in different types, like "0042" and 42."""
    if stored is None or form is None:
        return True
    if type(value) not in _JSON_LEAVES:
        return False
    return type(stored) is type(form) or {type(stored), type(form)} == {int, float}


def _of_list(stored: list[Any], form: list[Any], value: Any, is_code_same: bool) -> Iterator[Difference]:
    if len(stored) != len(form):
        yield Difference.OTHER_VALUE
        return
    has_items = isinstance(value, Sequence) and len(value) == len(form)
    items = value if has_items else [_NO_VALUE] * len(form)
    for stored_item, item_form, item in zip(stored, form, items, strict=True):
        yield from differences(stored_item, item_form, item, is_code_same=is_code_same)


def _of_named_tuple(stored: list[Any], form: list[Any], value: Any) -> Iterator[Difference]:
    names = names_in_tuple(value)
    if len(stored) > len(names):
        yield Difference.REMOVED
    yield from _of_fields(dict(zip(names, stored, strict=False)), dict(zip(names, form, strict=True)), value)


def _of_dict(stored: dict[str, Any], form: dict[str, Any], value: Any, is_code_same: bool) -> Iterator[Difference]:
    if is_code_same and stored.keys() - form.keys():
        yield Difference.OTHER_VALUE
    if stored.keys() - form.keys():
        yield Difference.REMOVED
    if form.keys() - stored.keys():
        yield Difference.ADDED
    items = {str(key): item for key, item in value.items()} if isinstance(value, Mapping) else {}
    for key in stored.keys() & form.keys():
        yield from differences(stored[key], form[key], items.get(key, _NO_VALUE), is_code_same=is_code_same)


def _of_fields(stored: dict[str, Any], form: dict[str, Any], value: Any) -> Iterator[Difference]:
    if stored.keys() - form.keys():
        yield Difference.REMOVED
    parts = value._asdict() if names_in_tuple(value) else parts_of(value) or {}
    computed = getattr(type(value), "model_computed_fields", {})
    for name in form.keys() - computed.keys():
        if name not in stored:
            yield _of_new_field(value, name, form[name])
            continue
        part = parts.get(name, _NO_VALUE)
        if isinstance(stored[name], int | float) and (part == stored[name]) is True:
            # Dataclasses do not coerce, so a float or Decimal field may have been logged as an int.
            continue
        found = set(differences(stored[name], form[name], part))
        if Difference.OTHER_VALUE in found and has_its_default(value, name):
            found = {Difference.OTHER_DEFAULT}
        yield from found


def _of_new_field(value: Any, name: str, form: Any) -> Difference:
    if not has_its_default(value, name):
        return Difference.ADDED
    if form is None:
        return Difference.ADDED_NONE
    return Difference.ADDED_DEFAULT
