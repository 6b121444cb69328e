"""Serialize a tool's argument or result, so that another process can restore it with its original types.

A value is logged as JSON. Its types come back from the function's annotation, or else from a *shape*: a description of
the types that is logged with it, such as `{"dict": {"price": "Decimal"}}`. `_Encoding` lists the combinations.

A deploy may change the annotation before the value is read. `deserialize_checked` detects that by comparing the
restored value with the logged JSON, and with the logged *type tag*, a checksum of the value's types.
"""

import json
from collections import ChainMap
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property, partial
from inspect import Parameter, unwrap
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple, get_type_hints

from epochfence.agents.values.classes import has_dumped_set, iter_classes
from epochfence.agents.values.differences import Difference, iter_differences
from epochfence.agents.values.exclusions import NO_EXCLUSIONS, Exclusions, find_exclusions
from epochfence.agents.values.serialization import (
    JSON_PRIMITIVES,
    ValueChangedError,
    create_adapter,
    pack_value,
    unpack_value,
)
from epochfence.agents.values.set_order import reorder_sets
from epochfence.agents.values.shapes import (
    OMITTED,
    PLAIN_JSON,
    Shape,
    Snapshot,
    get_snapshot,
    has_bytes,
    has_omitted_fields,
    needs_annotation,
)
from epochfence.agents.values.type_tags import compute_type_tag, matches_type_tag
from epochfence.agents.values.whole_values import are_equal_values
from epochfence.clients.bodies import NoBodyError
from epochfence.system.introspection import get_raw_annotations

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_INVALID: Any = object()
_NO_FALLBACK: Any = object()
_VALIDATION_OPTIONS: tuple[dict[str, Any], ...] = ({"by_name": True}, {})
"""Logged JSON uses field names, not aliases. The empty fallback is for Pydantic before 2.11, which lacks `by_name`."""
_PLAIN_JSON_TAG = ""  # only for values without a shape
_UNTAGGED = ""  # only for values with a shape


def resolve_annotation(function: Callable[..., Any], name: str) -> Any:
    """Return the annotation of a parameter or of "return", or Any if it is missing or unresolvable."""
    function = unwrap(function)
    declared = get_raw_annotations(function).get(name, Parameter.empty)
    if declared is Parameter.empty:
        return Any
    try:
        # Resolve it in isolation: other annotations may use names imported only under TYPE_CHECKING.
        stub = SimpleNamespace(__annotations__={name: declared})
        return get_type_hints(stub, getattr(function, "__globals__", {}), include_extras=True)[name]
    except Exception:  # noqa: BLE001 - an annotation is any expression
        return Any


class StoredValue(NamedTuple):
    """A serialized value. Its repr is hashed into the log, so the class and its fields cannot be renamed."""

    form: Any  # the JSON
    shape: Shape  # None if the annotation restores the types
    kind: str | None = None  # the type tag. "" means plain JSON if there is no shape, and else "not checked"

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> "StoredValue":
        return cls(stored["value"], stored.get("shape"), stored.get("kind"))

    @property
    def as_json(self) -> Any:
        return self.form

    @property
    def type_tag(self) -> str | None:
        """The tag that the restored value must match, or None if there is none to check."""
        is_untagged = self.shape is not None and self.kind == _UNTAGGED
        return None if is_untagged else self.kind


class _Encoding(Enum):
    """What restores a value's types. `serialize` uses the first that works."""

    ANNOTATION = auto()  # a date passed to `day: date`; no shape is stored
    SHAPE = auto()  # a Decimal inside `options: dict`
    SHAPE_THEN_ANNOTATION = auto()  # a Pydantic model that holds bytes
    SNAPSHOT = auto()  # a subclass of the annotated model; the shape embeds its class name and raw fields

    @classmethod
    def detect(cls, shape: Shape) -> "_Encoding":
        if shape is None:
            return cls.ANNOTATION
        if get_snapshot(shape):
            return cls.SNAPSHOT
        return cls.SHAPE_THEN_ANNOTATION if needs_annotation(shape) else cls.SHAPE


class ValueCodec:
    """Serializes and restores the values of one function parameter, or of "return"."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self._name = name
        self._keeps_order = name == "return"  # arguments are sorted, so that equal calls have equal bytes

    @cached_property
    def annotation(self) -> Any:
        """Resolved lazily, because it may name a class that is defined after the function."""
        return resolve_annotation(self._function, self._name)

    @cached_property
    def _adapter(self) -> "TypeAdapter[Any] | None":
        with suppress(Exception):  # Pydantic has no schema for it
            return None if self.annotation in (Any, object) else create_adapter(self.annotation)
        return None

    @cached_property
    def is_annotated(self) -> bool:
        declared = get_raw_annotations(unwrap(self._function)).get(self._name, Any)
        return declared not in (Any, object, "Any", "object", "typing.Any")

    @cached_property
    def _annotated_classes(self) -> dict[str, type]:
        return {cls.__name__: cls for cls in iter_classes(self.annotation)}

    @property
    def class_namespace(self) -> Mapping[str, Any]:
        """Where to look up a class that has moved: in the annotation, then in the function's module."""
        return ChainMap(self._annotated_classes, getattr(unwrap(self._function), "__globals__", {}))

    def find_exclusions(self, value: Any) -> Exclusions:
        return find_exclusions(value, self.annotation)

    def serialize(
        self, value: Any, *, preserve_classes: bool = True, exclusions: Exclusions | None = None
    ) -> StoredValue:
        """Raises NoBodyError if the value is not serializable. Without `preserve_classes`, objects may become dicts."""
        if type(value) is self.annotation and type(value) in JSON_PRIMITIVES:
            return StoredValue(value, None, _PLAIN_JSON_TAG)
        if exclusions is None:
            exclusions = self.find_exclusions(value)
        pack = partial(pack_value, value, keep_order=self._keeps_order, exclusions=exclusions)
        try:
            as_json, shape = pack()
        except RecursionError:
            raise NoBodyError(value, "it is nested too deep") from None
        is_plain_json = shape is None

        def is_original(restored: Any) -> bool:
            # A dataclass may leave an excluded field out of `==`, and a default must not pass for its value.
            is_equal = _is_strictly_equal(restored, value)
            return is_equal and (not exclusions.needs_excluding_format or are_equal_values(restored, value))

        # Try ANNOTATION, except for bytes, whose base64 Pydantic would not decode.
        if not has_bytes(shape):
            validated = self._validate(as_json, fallback_json=as_json)
            if is_original(validated):
                return StoredValue(as_json, None, _PLAIN_JSON_TAG if is_plain_json else compute_type_tag(validated))

        # SHAPE suffices unless the value contains custom objects, or a dict has lost a key.
        shape = PLAIN_JSON if is_plain_json else shape
        if not preserve_classes or not (needs_annotation(shape) or exclusions):
            return StoredValue(as_json, shape, _UNTAGGED)

        # Use SHAPE_THEN_ANNOTATION, unless it alters the value and a SNAPSHOT can do better.
        restored = self.deserialize(as_json, shape)
        if not is_original(restored):
            try:
                snapshot = Snapshot(shape, *pack(with_classes=True))
            except (NoBodyError, RecursionError):  # the raw fields may not be serializable
                snapshot = (
                    Snapshot(shape, None, OMITTED)
                    if exclusions.needs_excluding_format
                    else Snapshot(shape, as_json, shape)
                )
            if (snapshot.as_json, snapshot.shape) != (as_json, shape):
                return _store_snapshot(as_json, snapshot)
        return StoredValue(as_json, shape, compute_type_tag(restored))

    def accepts(self, value: Any) -> bool:
        """Whether the value has the annotated type as it is. True if the annotation cannot tell."""
        if self._adapter is None or not self.is_annotated:
            return True
        try:
            self._adapter.validate_python(value, strict=True)
        except ValueError:
            return False
        return True

    def is_lossless(self, value: Any, as_json: Any, shape: Shape) -> bool:
        if has_omitted_fields(shape):
            return False
        return not needs_annotation(shape) or _is_strictly_equal(self.deserialize(as_json, shape), value)

    def deserialize(self, as_json: Any, shape: Shape) -> Any:
        """Restore a value on a best-effort basis. Parts that fail validation stay JSON."""
        encoding = _Encoding.detect(shape)
        if encoding is _Encoding.SNAPSHOT:
            return unpack_value(as_json, shape, self.class_namespace)
        value = unpack_value(as_json, shape)
        if encoding is _Encoding.SHAPE:
            return value
        fallback_json = _NO_FALLBACK if has_bytes(shape) else as_json  # the JSON holds bytes in base64
        validated = self._validate(value, fallback_json)
        return value if validated is _INVALID else validated

    def deserialize_checked(self, stored: StoredValue) -> Any:
        """Restore a value, or raise ValueChangedError if the current annotation would alter it."""
        as_json, shape = stored.as_json, stored.shape
        encoding = _Encoding.detect(shape)
        if encoding is _Encoding.ANNOTATION:
            if as_json is None:
                return None
            value = self._validate(as_json, fallback_json=as_json)
            _require_same_json(value, as_json, self.annotation)
        elif encoding is _Encoding.SHAPE_THEN_ANNOTATION and has_bytes(shape):
            value = self._validate(unpack_value(as_json, shape))
            _require_same_json(value, as_json, self.annotation)
        else:
            # The annotation is either not used, or did not reproduce this value even when it was logged.
            value = self.deserialize(as_json, shape)
        if stored.type_tag is not None and not matches_type_tag(value, stored.type_tag, self._annotated_classes):
            raise ValueChangedError("today's code gives it another type, or another member of an enum")
        return value

    def normalize(self, as_json: Any) -> Any:
        """Round-trip JSON through the current annotation, if that accepts it."""
        value = self._validate(as_json, fallback_json=as_json)
        if value is _INVALID:
            return as_json
        try:
            return pack_value(value, exclusions=NO_EXCLUSIONS)[0]
        except NoBodyError:
            return as_json

    def _validate(self, value: Any, fallback_json: Any = _NO_FALLBACK) -> Any:
        """Convert `value` to the annotated type, or return _INVALID.

        A strict model rejects a Python string for a date, but accepts it in JSON. So `fallback_json` is tried next.
        """
        if (type(value) is self.annotation and type(value) in JSON_PRIMITIVES) or self._adapter is None:
            return value
        validated = _try_validate(self._adapter.validate_python, value)
        if validated is _INVALID and fallback_json is not _NO_FALLBACK:
            return _try_validate(self._adapter.validate_json, json.dumps(fallback_json))
        return validated


def _try_validate(validate: Callable[..., Any], value: Any) -> Any:
    for options in _VALIDATION_OPTIONS:
        with suppress(Exception):
            return validate(value, **options)
    return _INVALID


def _store_snapshot(as_json: Any, snapshot: Snapshot) -> StoredValue:
    shape = list(snapshot)
    try:
        return StoredValue(as_json, shape, compute_type_tag(unpack_value(as_json, shape)))
    except ValueChangedError:  # the trial restore has failed, so there are no types to checksum
        return StoredValue(as_json, shape, _UNTAGGED)


def _is_strictly_equal(left: Any, right: Any) -> bool:
    """Compare values and types recursively, so that 1 differs from 1.0."""
    if type(left) is not type(right):
        return False
    if type(left) is dict:
        return left.keys() == right.keys() and all(_is_strictly_equal(item, right[key]) for key, item in left.items())
    if type(left) in (list, tuple):
        return len(left) == len(right) and all(map(_is_strictly_equal, left, right))
    return (left == right) is True


def _list_differences(validated: Any, logged_json: Any, exclusions: Exclusions) -> set[Difference]:
    try:
        current_json, _ = pack_value(validated, exclusions=exclusions)
        if current_json != logged_json and has_dumped_set(validated):
            logged_json = reorder_sets(logged_json, current_json, validated, exclusions)
    except NoBodyError:
        return {Difference.TYPE_CHANGED}
    # A new field whose value is None changes nothing.
    return set(iter_differences(logged_json, current_json, validated)) - {Difference.ADDED_NONE}


def _require_same_json(validated: Any, logged_json: Any, annotation: Any) -> None:
    """Raise ValueChangedError unless validation succeeded, and its result serializes back to the logged JSON."""
    if validated is _INVALID:
        raise ValueChangedError("today's annotation does not accept it")
    exclusions = find_exclusions(validated, annotation)
    harmful = _list_differences(validated, logged_json, exclusions)
    if harmful and exclusions and not _list_differences(validated, logged_json, NO_EXCLUSIONS):
        return  # the log has the excluded fields too, as 0.8.0 wrote them
    for difference in Difference:
        if difference in harmful:
            raise ValueChangedError(f"today's code {difference.value}")
