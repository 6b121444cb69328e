"""Inspect a fenced function's signature: which parameters are logged, and how each is serialized.

Defaults and a digest of the signature are logged with each call, so that a later retry or undo can detect that a deploy
has changed the tool.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from functools import cached_property
from hashlib import sha256
from inspect import Parameter
from types import GenericAlias
from typing import Any

from epochfence.agents.values.classes import get_class_fields, get_field_values, is_secret, iter_classes
from epochfence.agents.values.codec import StoredValue, ValueCodec, resolve_annotation
from epochfence.agents.values.context_parameters import declares_context, is_context
from epochfence.agents.values.whole_values import ValueCopier
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.system.introspection import get_signature

_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_MAX_DEFAULT_BYTES = 4096
"""A larger list, dict or set default is assumed to be shared state rather than call data, and is not logged."""
_PROCESS_SPECIFIC = re.compile(r" at 0x[0-9a-f]+|__(mp_)?main__\.")


class ToolParameters:
    """The parameters of a function. `unlogged` names those that never reach the log.

    Annotations are read at their first use, because they may name a class that is defined after the function.
    """

    def __init__(self, function: Callable[..., Any], unlogged: frozenset[str]) -> None:
        self._function = function
        self._unlogged = unlogged
        self.signature = get_signature(function)
        declared = self.signature.parameters.values()
        self.codecs = {name: ValueCodec(function, name) for name in (*self.signature.parameters, "return")}
        self.untyped_codec = ValueCodec(function, "")
        self.codecs |= {param.name: self.untyped_codec for param in declared if param.kind in _VARIADIC}
        self.defaults = {param.name: param.default for param in declared if param.default is not Parameter.empty}
        self.kwargs_name = next((param.name for param in declared if param.kind is Parameter.VAR_KEYWORD), None)

    @cached_property
    def contexts(self) -> frozenset[str]:
        """The parameters that a framework injects."""
        return frozenset(
            name
            for name, parameter in self.signature.parameters.items()
            if is_context(parameter.default) or declares_context(self.codecs[name].annotation)
        )

    @cached_property
    def logged(self) -> list[str]:
        """The non-variadic parameters whose values may be logged."""
        excluded = {"self", *self._unlogged, *self.contexts}
        declared = self.signature.parameters.values()
        return [param.name for param in declared if param.name not in excluded and param.kind not in _VARIADIC]

    def get_annotation(self, name: str) -> Any:
        """Return the annotation of what a parameter holds, such as `tuple[Card, ...]` for `*cards: Card`."""
        parameter = self.signature.parameters.get(name)
        if parameter is None or parameter.kind not in _VARIADIC:
            return self.codecs.get(name, self.untyped_codec).annotation
        item = resolve_annotation(self._function, name)
        if parameter.kind is Parameter.VAR_POSITIONAL:
            return GenericAlias(tuple, (item, ...))
        return GenericAlias(dict, (str, item))

    def accepts(self, name: str) -> bool:
        return name in self.signature.parameters or self.kwargs_name is not None

    def flatten(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments with the `**kwargs` entries merged into the top level."""
        flat = dict(arguments)
        if self.kwargs_name is not None and isinstance(flat.get(self.kwargs_name), dict):
            flat.update(flat.pop(self.kwargs_name))
        return flat

    @cached_property
    def stored_defaults(self) -> dict[str, StoredValue | None]:
        """The serialized defaults. None marks a secret, an unserializable object or shared state."""
        return {name: self._serialize_default(name) for name in self.logged if name in self.defaults}

    @cached_property
    def whole_defaults(self) -> dict[str, Any]:
        """The defaults that the log shows whole, copied for comparison."""
        copies = {}
        for name, stored in self.stored_defaults.items():
            if stored is not None:
                copier = ValueCopier()
                copied = copier.copy(self.defaults[name])
                if not copier.hidden:
                    copies[name] = copied
        return copies

    def _serialize_default(self, name: str) -> StoredValue | None:
        default = self.defaults[name]
        if is_secret(default):
            return None
        try:
            stored = self.codecs[name].serialize(default)
            is_large = len(as_bytes(stored)) > _MAX_DEFAULT_BYTES
        except NoBodyError:
            return None
        if is_large and isinstance(default, list | dict | set):
            return None
        return stored

    @cached_property
    def digest(self) -> str:
        """A digest of the parameters, annotations and defaults, including the fields of annotated classes."""
        return self._compute_digest(_describe_class_with_sorted_sets)

    @cached_property
    def legacy_digest(self) -> str:
        """The digest as releases up to 0.6.0 logged it, with the sets in field defaults in this process's order."""
        return self._compute_digest(_describe_class)

    def _compute_digest(self, describe_class: Callable[[type], str]) -> str:
        lines = [getattr(self._function, "__qualname__", ""), *sorted(self._unlogged)]
        for name in self.signature.parameters:
            annotation = self.codecs[name].annotation
            if name not in self.contexts:
                lines.append(f"{name} {annotation!r} {self.stored_defaults.get(name)}")
                lines += map(describe_class, iter_classes(annotation))
        text = _PROCESS_SPECIFIC.sub("", "\n".join(lines))
        return sha256(text.encode(errors="replace")).hexdigest()[:8]


def _describe_class(cls: type) -> str:
    return repr(list(cls)) if issubclass(cls, Enum) else repr(get_class_fields(cls))


def _describe_class_with_sorted_sets(cls: type) -> str:
    text = _describe_class(cls)
    for items in _iter_sets([field.default for field in get_class_fields(cls).values()], set()):
        if not all(isinstance(item, int | float) for item in items):  # numbers have the same order in every process
            reprs = list(map(repr, items))
            text = text.replace("{" + ", ".join(reprs) + "}", "{" + ", ".join(sorted(reprs)) + "}")
    return text


def _iter_sets(value: Any, seen_ids: set[int]) -> Iterator[set[Any] | frozenset[Any]]:
    if id(value) in seen_ids:
        return
    seen_ids.add(id(value))
    if isinstance(value, set | frozenset):
        yield value
    try:
        fields = value if isinstance(value, dict) else get_field_values(value)
    except AttributeError:  # a dataclass field with init=False may be unset
        return
    for child in value if isinstance(value, list | tuple) else (fields or {}).values():
        yield from _iter_sets(child, seen_ids)
