"""Map the fields of a ledger entry's dataclass to the keys of its stored JSON object.

    @dataclass
    class Booking(MappedEntry):
        call_id: Annotated[str, JsonKey("call")]
        seats: int = 0

`Booking("c1", 2)` is stored as `{"call": "c1", "seats": 2}`, and `Booking("c1")` as `{"call": "c1"}`. Keys are written
in field order. A field with a default is optional: it is omitted if it is None, or if it is empty (0, "", False) and
its default is not None. Reading ignores unknown keys and checks no types.
"""

import dataclasses
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Self

Fields = Mapping[str, Any]


@dataclasses.dataclass(frozen=True, slots=True)
class JsonKey:
    """How one field is stored. `name` defaults to the field's name, and `parse` converts the stored value."""

    name: str = ""
    parse: Callable[[Any], Any] | None = None
    required: bool = False
    """Always write the key and require it when reading, even though the field has a default."""
    keep_empty: bool = False
    """Write an optional field even if it is empty."""


class MappedEntry:
    """Base class for dataclasses that store one JSON key per field."""

    __slots__ = ()

    def to_fields(self) -> dict[str, Any]:
        fields = {}
        for attribute, key in self._resolve_keys():
            value = getattr(self, attribute)
            if key.required or value or (key.keep_empty and value is not None):
                fields[key.name] = value
        return fields

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Build an entry. Raises KeyError if a required key is missing."""
        values = {}
        for attribute, key in cls._resolve_keys():
            if key.required or key.name in fields:
                value = fields[key.name]
                values[attribute] = value if key.parse is None else key.parse(value)
        return cls(**values)

    @classmethod
    @cache
    def _resolve_keys(cls: Any) -> list[tuple[str, JsonKey]]:
        """Return (attribute name, key) for each field, with the settings that its default implies."""
        keys = []
        for field in dataclasses.fields(cls):
            [key] = getattr(field.type, "__metadata__", [JsonKey()])  # the second argument of `Annotated`
            required = key.required or field.default is dataclasses.MISSING
            keep_empty = key.keep_empty or field.default is None
            keys.append((field.name, JsonKey(key.name or field.name, key.parse, required, keep_empty)))
        return keys
