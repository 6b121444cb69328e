"""Inspect a fenced function's signature: which parameters are logged, and how each is serialized.

Defaults and a digest of the signature are logged with each call, so that a later retry or undo can detect that a deploy
has changed the tool.
"""

import re
from collections.abc import Callable, Mapping
from enum import Enum
from functools import cached_property
from hashlib import sha256
from inspect import Parameter
from typing import Any

from epochfence.agents.values.classes import classes_in, fields_of, is_secret
from epochfence.agents.values.context_parameters import declares_context, is_context
from epochfence.agents.values.serialization import Form, StoredValue
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.system.annotations import signature_of

_VARIABLE = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_MOST_BYTES_OF_A_DEFAULT = 4096
"""A larger list, dict or set default is assumed to be shared state rather than call data, and is not logged."""
_OF_ONE_PROCESS = re.compile(r" at 0x[0-9a-f]+|__(mp_)?main__\.")


class ToolParameters:
    """The parameters of a function. `unlogged` names those that never reach the log.

    Annotations are read at their first use, because they may name a class that is defined after the function.
    """

    def __init__(self, function: Callable[..., Any], unlogged: frozenset[str]) -> None:
        self._function = function
        self._unlogged = unlogged
        self.signature = signature_of(function)
        declared = self.signature.parameters.values()
        self.forms = {name: Form(function, name) for name in (*self.signature.parameters, "return")}
        self.untyped = Form(function, "")
        self.forms |= {each.name: self.untyped for each in declared if each.kind in _VARIABLE}
        self.defaults = {each.name: each.default for each in declared if each.default is not Parameter.empty}
        self.keywords = next((each.name for each in declared if each.kind is Parameter.VAR_KEYWORD), None)

    @cached_property
    def contexts(self) -> frozenset[str]:
        """The parameters that a framework injects."""
        return frozenset(
            name
            for name, parameter in self.signature.parameters.items()
            if is_context(parameter.default) or declares_context(self.forms[name].annotation)
        )

    @cached_property
    def logged(self) -> list[str]:
        """The non-variadic parameters whose values may be logged."""
        left_out = {"self", *self._unlogged, *self.contexts}
        declared = self.signature.parameters.values()
        return [each.name for each in declared if each.name not in left_out and each.kind not in _VARIABLE]

    def takes(self, name: str) -> bool:
        return name in self.signature.parameters or self.keywords is not None

    def flat(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments with the `**kwargs` entries merged into the top level."""
        flat = dict(arguments)
        if self.keywords is not None and isinstance(flat.get(self.keywords), dict):
            flat.update(flat.pop(self.keywords))
        return flat

    @cached_property
    def stored_defaults(self) -> dict[str, StoredValue | None]:
        """The serialized defaults. None marks a secret, an unserializable object or shared state."""
        return {name: self._stored_default(name) for name in self.logged if name in self.defaults}

    def _stored_default(self, name: str) -> StoredValue | None:
        default = self.defaults[name]
        if is_secret(default):
            return None
        try:
            stored = self.forms[name].stored(default)
            is_large = len(as_bytes(stored)) > _MOST_BYTES_OF_A_DEFAULT
        except NoBodyError:
            return None
        if is_large and isinstance(default, list | dict | set):
            return None
        return stored

    @cached_property
    def digest(self) -> str:
        """A digest of the parameters, annotations and defaults, including the fields of annotated classes."""
        lines = [getattr(self._function, "__qualname__", ""), *sorted(self._unlogged)]
        for name in self.signature.parameters:
            annotation = self.forms[name].annotation
            if name not in self.contexts:
                lines.append(f"{name} {annotation!r} {self.stored_defaults.get(name)}")
                lines += map(_described, classes_in(annotation))
        text = _OF_ONE_PROCESS.sub("", "\n".join(lines))
        return sha256(text.encode(errors="replace")).hexdigest()[:8]


def _described(kind: type) -> str:
    if issubclass(kind, Enum):
        return repr(list(kind))
    return repr(fields_of(kind))
