"""Pair each part of a value with its part in the JSON that Pydantic has dumped, also under an alias.

A dump shows neither which lists were sets, nor which fields its keys stand for. An alias may even come from an
enclosing model. So a model is dumped once more by field names: both dumps have their keys in the same order.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from typing import Any, NamedTuple


class DumpedPart(NamedTuple):
    value: Any
    dumped: dict[str, Any] | list[Any]
    path: tuple[str | int, ...]
    """The keys and indexes that lead to `dumped`."""
    name_by_key: Mapping[str, Any]
    """The field or dict key behind each key of `dumped`."""


def iter_dumped_parts(
    value: Any, dumped: Any, by_name: Any = None, path: tuple[str | int, ...] = ()
) -> Iterator[DumpedPart]:
    """Yield each dict and list of a dump, inner ones first, so that the caller may change them in place.

    `dumped` must have its keys and items in their original order. A part that a serializer has reshaped is skipped.
    """
    from pydantic import BaseModel, RootModel  # slow to import

    if not isinstance(dumped, dict | list):
        return
    if isinstance(value, BaseModel) and by_name is None:
        with suppress(Exception):  # the user's serializers run here
            by_name = value.__pydantic_serializer__.to_python(value, mode="json", by_alias=False, warnings=False)
    if isinstance(value, RootModel):
        yield from iter_dumped_parts(value.root, dumped, by_name, path)
        return
    if type(by_name) is not type(dumped) or len(by_name) != len(dumped):
        by_name = None
    if isinstance(dumped, dict):
        name_by_key = _find_names(value, dumped, by_name)
        named_items = [None] * len(dumped) if by_name is None else by_name.values()
        for (key, item), named_item in zip(dumped.items(), named_items, strict=True):
            if isinstance(item, dict | list):
                name = name_by_key[key]
                child = value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
                yield from iter_dumped_parts(child, item, named_item, (*path, key))
        yield DumpedPart(value, dumped, path, name_by_key)
    elif isinstance(value, Sequence | Set):
        if len(value) == len(dumped):
            for index, child in enumerate(value):
                named_item = None if by_name is None else by_name[index]
                yield from iter_dumped_parts(child, dumped[index], named_item, (*path, index))
        yield DumpedPart(value, dumped, path, {})


def _find_names(value: Any, dumped: dict[str, Any], by_name: dict[str, Any] | None) -> dict[str, Any]:
    if isinstance(value, Mapping) and len(value) == len(dumped) and not all(isinstance(key, str) for key in value):
        return dict(zip(dumped, value, strict=True))  # the dump has the keys as text, in the same order
    if by_name is not None:
        return dict(zip(dumped, by_name, strict=True))
    fields = getattr(type(value), "__pydantic_fields__", {})
    name_by_alias = {field.serialization_alias: name for name, field in fields.items()}
    return {key: key if key in fields else name_by_alias.get(key, key) for key in dumped}
