"""Copy values as canonical JSON for comparison, including the secrets and excluded fields that the log omits.

Fields are read directly, so no serializer can hide one. Equal values give the same JSON in every process: sets are
sorted, and 5.0 becomes 5. The copy holds secrets in plain text, so it must only be hashed.
"""

import io
import json
from collections import deque
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from hashlib import file_digest, sha256
from typing import Any

from epochfence.agents.values.classes import (
    DYNAMIC_DEFAULT,
    get_field_values,
    get_model_default,
    is_plain_json,
    is_secret,
)
from epochfence.agents.values.exclusions import NO_EXCLUSIONS, Exclusions
from epochfence.agents.values.serialization import JSON_PRIMITIVES, pack_value
from epochfence.clients.bodies import NoBodyError
from epochfence.errors import UsageError

_MAX_DEPTH = 100
OPAQUE = {"@opaque": None}
"""Stands for an object without a value to compare, such as a connection."""
_MAX_DECIMAL_EXPONENT = 100

_Path = tuple[int, ...]
"""The ids of the objects that contain a value."""


class _OpaqueError(Exception):
    """The value contains an object that has no JSON, or contains itself."""


class ValueCopier:
    """Copies the values of one call, and collects the hidden ones.

    With `is_from_model`, fields that a default factory filled are left out, since they differ in each attempt.
    """

    def __init__(self, *, is_from_model: bool = False, exclusions: Exclusions = NO_EXCLUSIONS) -> None:
        self._exclusions = exclusions
        self._is_from_model = is_from_model
        self.hidden: list[Any] = []
        self.hidden_objects: list[Any] = []
        """The hidden values that could not be copied."""
        self.generated_secrets: list[Any] = []
        self.has_hidden_fields = False
        """Whether there is a place for a hidden value, even if it holds only its default."""
        self.has_generated_hidden_values = False
        self.is_incomplete = False
        """Whether a copy lacks private attributes, or an object without a value."""

    def copy(self, value: Any, path: _Path = ()) -> Any:
        """Copy a logged value. If its fields cannot be read, its own serializer describes it."""
        if type(value) in JSON_PRIMITIVES:
            return value
        try:
            return self._copy(value, path)
        except (_OpaqueError, RecursionError):
            self.is_incomplete = True
            return _dump(value)

    def copy_hidden(self, value: Any, path: _Path = ()) -> Any:
        """Copy a value that the log omits. A client with a connection inside is ignored whole: its state may change."""
        self.has_hidden_fields = True
        inner = ValueCopier(is_from_model=self._is_from_model)
        try:
            copied = inner._copy(value, path)
            self.hidden_objects += inner.hidden_objects
        except (_OpaqueError, RecursionError):
            copied = OPAQUE
            self.hidden_objects.append(value)
            self.is_incomplete = True
        if copied is not None and copied is not OPAQUE:
            self.hidden.append(copied)
        return copied

    def _copy(self, value: Any, path: _Path) -> Any:
        if type(value) in JSON_PRIMITIVES:
            return value
        if id(value) in path:
            raise _OpaqueError
        path = (*path, id(value))
        if isinstance(value, dict | Mapping):
            excluded = self._exclusions.get_names(value)
            return {
                self._copy_key(key, path): self.copy_hidden(item, path) if key in excluded else self._copy(item, path)
                for key, item in value.items()
            }
        if isinstance(value, list | tuple | deque):
            return [self._copy(item, path) for item in value]
        if isinstance(value, Set):
            return self._copy_set(value, path)
        if is_secret(value):
            return self.copy_hidden(value.get_secret_value(), path)
        if isinstance(value, Enum):
            return {f"@{type(value).__name__}.{value.name}": self.copy(value.value, path)}
        try:
            fields = get_field_values(value)
        except AttributeError:  # a dataclass field with init=False may be unset
            raise _OpaqueError from None
        return _copy_scalar(value) if fields is None else self._copy_object(value, fields, path)

    def _copy_key(self, key: Any, path: _Path) -> str:
        return key if type(key) is str else to_text(self._copy(key, path))

    def _copy_set(self, items: Set[Any], path: _Path) -> list[Any]:
        start = len(self.hidden)
        copies = sorted((self._copy(item, path) for item in items), key=to_text)
        self.hidden[start:] = sorted(self.hidden[start:], key=to_text)
        return copies

    def _copy_object(self, value: Any, fields: dict[str, Any], path: _Path) -> dict[str, Any]:
        cls = type(value)
        declared = _get_pydantic_fields(cls)
        given_names = getattr(value, "model_fields_set", fields)
        excluded = self._exclusions.get_names(value)
        copied = {}
        needs_dump = bool(getattr(value, "__pydantic_private__", None))
        for name, item in fields.items():
            field = declared.get(name)
            default = None if field is None else get_model_default(field)
            is_excluded = name in excluded or (field is not None and bool(field.exclude))
            self.has_hidden_fields |= is_excluded
            if default is DYNAMIC_DEFAULT and name not in given_names and (self._is_from_model or is_excluded):
                self.has_generated_hidden_values |= is_excluded
                self._collect_generated_secrets(item, path)
            elif is_excluded:
                copied[name] = self.copy_hidden(item, path)
            else:
                try:
                    copied[name] = self._copy(item, path)
                except _OpaqueError:
                    needs_dump = True
        # A tool that patches a record clears a field that is null, and leaves an omitted one alone.
        if self._is_from_model and (nulls := [name for name in given_names if fields.get(name) is None]):
            copied["@nulls"] = dict.fromkeys(nulls)
        self.is_incomplete |= len(getattr(value, "__dict__", ())) > len(fields)  # as `__post_init__` may add
        if needs_dump:  # only the class's own serializer can describe the rest
            self.is_incomplete = True
            copied["@dump"] = _dump_or_raise(value)
        return {f"@{cls.__name__}": copied}

    def _collect_generated_secrets(self, value: Any, path: _Path) -> None:
        copier = ValueCopier()
        copier.copy(value, path)
        self.generated_secrets += copier.hidden


def _copy_scalar(value: Any) -> Any:
    if isinstance(value, float):
        return int(value) if value.is_integer() else float(value)
    if isinstance(value, Decimal) and abs(value.adjusted()) < _MAX_DECIMAL_EXPONENT:
        text = f"{value:f}"
        return {"@Decimal": text.rstrip("0").rstrip(".") if "." in text else text}
    if isinstance(value, bytes | bytearray):
        try:
            return {"@bytes": bytes(value).decode()}
        except UnicodeDecodeError:
            return {"@binary": sha256(bytes(value)).hexdigest()}
    if isinstance(value, io.BufferedIOBase) and is_rewindable(value):
        return {"@binary": _hash_file(value)}
    with suppress(TypeError, ValueError), memoryview(value) as view:  # such as a NumPy array
        if "O" not in view.format:  # those items are addresses
            return {f"@array {view.format} {view.shape}": sha256(view.tobytes()).hexdigest()}
    return _dump_or_raise(value)


def is_rewindable(value: Any) -> bool:
    return isinstance(value, io.IOBase) and not value.closed and value.readable() and value.seekable()


def _hash_file(file: io.BufferedIOBase) -> str:
    """Hash it from its start, since an earlier attempt may have read it. Its position stays."""
    position = file.tell()
    try:
        file.seek(0)
        return file_digest(file, "sha256").hexdigest()
    finally:
        file.seek(position)


def _dump_or_raise(value: Any) -> Any:
    if (dumped := _dump(value)) is OPAQUE:
        raise _OpaqueError
    return dumped


def _dump(value: Any) -> Any:
    if isinstance(value, Iterator):  # reading a file or a generator would leave nothing for the tool
        return OPAQUE
    try:
        return pack_value(value, exclusions=NO_EXCLUSIONS)[0]
    except (NoBodyError, RecursionError, AttributeError):
        return OPAQUE


def are_equal_values(first: Any, second: Any) -> bool:
    """Compare two values field by field, which `==` does not promise. One with a placeholder equals no other."""
    try:
        copies = [ValueCopier().copy(value) for value in (first, second)]
    except UsageError:
        return False
    return copies[0] is not OPAQUE and to_text(copies[0]) == to_text(copies[1])


def has_hidden_fields(value: Any, path: _Path = ()) -> bool:
    """Whether a value contains a secret or an excluded field. This is much cheaper than a copy."""
    if is_plain_json(value) or id(value) in path:
        return False
    if isinstance(value, dict | list | tuple | set | frozenset):
        children = value.values() if isinstance(value, dict) else value
    elif (fields := get_field_values(value)) is None:
        return is_secret(value)
    elif any(field.exclude for field in _get_pydantic_fields(type(value)).values()):
        return True
    else:
        children = fields.values()
    return any(has_hidden_fields(child, (*path, id(value))) for child in children)


def _get_pydantic_fields(cls: type) -> Mapping[str, Any]:
    return getattr(cls, "__pydantic_fields__", None) or getattr(cls, "model_fields", {})


def to_text(copied: Any) -> str:
    return json.dumps(copied, sort_keys=True)


def list_texts(copied: Any, *, with_keys: bool = False) -> set[str]:
    """Return each string, number and boolean in a JSON value, as text."""
    texts: set[str] = set()
    pending = [copied]
    for item in pending:  # it grows
        if type(item) is dict:
            pending += item.values()
            if with_keys:
                texts.update(key for key in item if not key.startswith("@"))
        elif type(item) is list:
            pending += item
        elif item is not None:
            texts.add(str(item))
    return texts


def read_lazy_fields(value: Any, path: _Path = ()) -> None:
    """Turn the `Iterable` fields of Pydantic objects into lists, or logging would leave no items for the tool."""
    if is_plain_json(value) or id(value) in path or len(path) > _MAX_DEPTH:
        return
    if hasattr(type(value), "__pydantic_validator__"):
        children = getattr(value, "__dict__", {})
    elif isinstance(value, list | tuple):
        children = dict(enumerate(value))
    elif type(value) is dict:
        children = dict(value)
    else:
        return
    for name, child in children.items():
        if type(child).__name__ == "ValidatorIterator" and hasattr(value, "__dict__"):
            try:
                children[name] = list(child)
            except ValueError:  # an item is invalid
                raise NoBodyError(value) from None
        if type(child) not in JSON_PRIMITIVES:
            read_lazy_fields(children[name], (*path, id(value)))


def copy_containers(value: Any, depth: int = 0) -> Any:
    """Copy the dicts and lists of a model's JSON, because a validator may change its input."""
    if type(value) is dict and depth < _MAX_DEPTH:
        return {name: copy_containers(item, depth + 1) for name, item in value.items()}
    if type(value) is list and depth < _MAX_DEPTH:
        return [copy_containers(item, depth + 1) for item in value]
    return value
