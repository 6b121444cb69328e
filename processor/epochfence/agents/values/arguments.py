"""Serialize the arguments of one fenced call, so that an undo can use them and a retry can be recognized.

For `book(ctx, day=date(2030, 1, 2), card=SecretStr(...))`, `FencedCall` creates a `CallArguments`:

1. `_store_values` drops the framework's `ctx`, and stores `day` as JSON, with a *shape* (type metadata) if needed.
   It keeps `card` out of the log. Such *hidden* values are Pydantic secrets and those in `@fenced(unlogged=...)`.
2. `_store_digests` adds digests of the hidden values and of what the model sent.
3. The result is encoded twice: as `body` for the log, and as `fingerprint` for comparison with logged calls.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from decimal import Decimal
from hashlib import sha256
from typing import Any
from uuid import UUID

from epochfence.agents.identity.instance_tags import make_instance_tag
from epochfence.agents.identity.key_text import slow_digest
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.classes import is_secret
from epochfence.agents.values.context_parameters import is_context
from epochfence.agents.values.serialization import StoredValue, get_field_values, iter_secrets, pack_value
from epochfence.agents.values.stored_arguments import (
    INSTANCE_KEY,
    MODEL_ARGUMENTS_KEY,
    TYPES_KEY,
    UNLOGGED_KEY,
    StoredArguments,
)
from epochfence.agents.values.undo_arguments import FlattenedArguments
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.wire.jsonl import canonical_json

_PYDANTIC_MASK = "**********"
_JSON_SCALARS = (str, int, float, bool, type(None))
_USER_CONTEXT_ATTRIBUTES = ("deps", "context", "config", "state")
_MIN_SECRET_LENGTH = 4
_SORTED_ENCODER = json.JSONEncoder(sort_keys=True)


class CallbackArguments(FlattenedArguments):
    """The dict passed to the `key`, `resource`, `before` and `labels` callbacks. Methods also get `args["self"]`."""

    def __init__(self, values: Mapping[str, Any], instance: Any) -> None:
        super().__init__(values)
        self.nested = {} if instance is UNSET else {"self": instance}


def to_json_value(value: Any) -> Any:
    """Return the value as JSON, or UNSET if it is not serializable."""
    try:
        return value if type(value) in _JSON_SCALARS else json.loads(as_bytes([value]))[0]
    except NoBodyError:
        return UNSET


def fingerprint_arguments(tool: FencedTool, stored: StoredArguments) -> str:
    """Return a canonical string for the arguments, the same whether defaults were passed or omitted."""
    defaults = tool.defaults
    significant = {
        name: as_json
        for name, as_json in stored.explicit.items()
        if name not in defaults or to_json_value(defaults[name]) != as_json
    }
    significant |= {name: digest for name, digest in stored.digests.items() if name != MODEL_ARGUMENTS_KEY}
    shapes_with_classes = {name: shape for name, shape in stored.shapes.items() if isinstance(shape, list)}
    if shapes_with_classes:
        significant[TYPES_KEY] = shapes_with_classes  # objects of two classes may have the same JSON
    text = _SORTED_ENCODER.encode(significant)
    if ".0" in text:
        return _SORTED_ENCODER.encode(json.loads(text, parse_float=_parse_number))
    return text


def _parse_number(text: str) -> float:
    """Parse 20.0 as 20, so that both have the same fingerprint."""
    number = float(text)
    return int(number) if number.is_integer() else number


def fingerprint_target(tool: FencedTool, arguments: bytes) -> bytes:
    """Fingerprint what a logged call acted on. If two calls share it, undoing one may remove the other's effect.

    A `book()` from when `seat` defaulted to 12 must equal today's `book(seat=12)`, so old defaults count as passed.
    """
    stored = StoredArguments.parse(arguments)
    for name, default in stored.defaults.items():
        if default is not None and default != tool.parameters.stored_defaults.get(name, default):
            stored.explicit[name] = default.form
    return fingerprint_arguments(tool, stored).encode()


def _iter_strings(value: Any) -> Iterator[str]:
    """Yield every string, bytes value and number nested in a value, as a string."""
    fields = value if isinstance(value, Mapping) else get_field_values(value)
    if fields is not None:
        value = list(fields.values())
    if isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from _iter_strings(item)
    elif isinstance(value, bytes):
        yield value.decode(errors="replace")
    elif isinstance(value, str | int | float | Decimal | UUID) and not isinstance(value, bool):
        yield str(value)


class CallArguments:
    """The arguments of one call. Raises NoBodyError if a logged argument is not serializable.

    - `name_in_log`: the tool's name, which also salts the digests of secrets.
    - `instance`: the `self` of a method. Unless `is_only_instance`, it is part of the call's identity.
    - `model_arguments`: the raw arguments before the framework converted them, if a model requested this call.
    """

    def __init__(
        self,
        tool: FencedTool,
        arguments: dict[str, Any],
        name_in_log: str,
        *,
        instance: Any = UNSET,
        is_only_instance: bool = True,
        model_arguments: Mapping[str, Any] | None = None,
    ) -> None:
        self.tool = tool
        self.passed = arguments
        self.name_in_log = name_in_log
        self.instance = instance
        self.model_arguments = model_arguments
        self._is_only_instance = is_only_instance
        self._hidden: dict[str, Any] = {}
        self._has_nested_secrets = False

        self.values = self._build_callback_arguments()
        self.stored = StoredArguments(signature=tool.parameters.digest)
        self._store_values()
        self._hide_nested_secrets()
        self._store_digests()
        self.body = as_bytes(canonical_json(self.stored.to_json()))
        self.fingerprint = fingerprint_arguments(tool, self.stored)

    def with_tool_name(self, name: str) -> "CallArguments":
        """Return a copy serialized under a former tool name, which changes the salt."""
        return CallArguments(
            self.tool,
            self.passed,
            name,
            instance=self.instance,
            is_only_instance=self._is_only_instance,
            model_arguments=self.model_arguments,
        )

    def _build_callback_arguments(self) -> CallbackArguments:
        parameters = self.tool.parameters
        values = CallbackArguments(parameters.flatten(parameters.defaults | self.passed), self.instance)
        if parameters.kwargs_name is not None:
            values.nested[parameters.kwargs_name] = self.passed.get(parameters.kwargs_name, {})
        return values

    def _store_values(self) -> None:
        parameters = self.tool.parameters
        stored = self.stored
        for name, value in self.passed.items():
            if name == parameters.kwargs_name and isinstance(value, dict):
                self._store_kwargs(name, value)
            elif self._is_context(name, value):
                continue
            elif self._should_hide(name, value):
                self._hide(name, value)
            else:
                self._store(name, value)
        for name, default in parameters.stored_defaults.items():
            if name not in self.passed:
                stored.defaults[name] = default

    def _hide_nested_secrets(self) -> None:
        """Pydantic stores nested secrets as asterisks, so calls that differ only in those would look equal."""
        for name, as_json in self.stored.explicit.items():
            if type(self.passed[name]) not in _JSON_SCALARS and _PYDANTIC_MASK in str(as_json):
                self._has_nested_secrets = True
                secrets = list(iter_secrets(self.passed[name]))
                if secrets:
                    self._hidden[name] = secrets

    def _store_kwargs(self, parameter: str, kwargs: dict[str, Any]) -> None:
        visible = {}
        for name, value in kwargs.items():
            if self._is_context(name, value):
                continue
            if self._should_hide(name, value):
                self._hide(name, value)
            else:
                visible[name] = value
        self._store(parameter, visible)

    def _is_context(self, name: str, value: Any) -> bool:
        return name in self.tool.contexts or (type(value) not in _JSON_SCALARS and is_context(value))

    def _should_hide(self, name: str, value: Any) -> bool:
        return name in self.tool.unlogged or (type(value) not in _JSON_SCALARS and is_secret(value))

    def _hide(self, name: str, value: Any) -> None:
        as_json = to_json_value(value.get_secret_value() if is_secret(value) else value)
        # Unserializable objects, such as connections, are not part of the call's identity.
        if as_json is not UNSET:
            self._hidden[name] = [as_json, *map(to_json_value, iter_secrets(value))]

    def _store(self, name: str, value: Any) -> None:
        parameters = self.tool.parameters
        try:
            as_json, shape, type_tag = parameters.codecs.get(name, parameters.untyped_codec).serialize(value)
        except NoBodyError:
            if self._is_injected(name) and name in parameters.defaults:
                return
            raise NoBodyError(value, f"leave it out of the log with @fenced(unlogged={name!r})") from None
        self.stored.explicit[name] = as_json
        if shape is not None:
            self.stored.shapes[name] = shape
        if type_tag:
            self.stored.type_tags[name] = type_tag

    def _is_injected(self, name: str) -> bool:
        """Return whether the framework or the application added this argument to a model's call."""
        return self.model_arguments is not None and name not in self.model_arguments

    def _store_digests(self) -> None:
        """Store what else identifies the call: the model's input, the hidden values, and a method's `self`."""
        # Ignore injected values: a token may change with each attempt.
        hidden = {name: as_json for name, as_json in self._hidden.items() if not self._is_injected(name)}
        if (model_json := self.model_json) is not None:
            self._store_model_digests(model_json)
        if hidden:
            hidden_json = json.dumps(hidden, sort_keys=True, default=repr)
            self.stored.digests[UNLOGGED_KEY] = slow_digest(hidden_json, self.name_in_log)
        if self.instance is not UNSET and not self._is_only_instance:
            self.stored.digests[INSTANCE_KEY] = make_instance_tag(self.instance)

    def _store_model_digests(self, model_json: dict[str, Any]) -> None:
        """Hash the model's input if the framework changed it, e.g. by adding an id that would differ on a retry."""
        stored = self.stored
        model_fingerprint = fingerprint_arguments(self.tool, StoredArguments(model_json))
        if model_fingerprint != fingerprint_arguments(self.tool, stored):
            stored.digests[MODEL_ARGUMENTS_KEY] = self._hash(model_fingerprint)
        # A fingerprint depends on the tool's defaults, which a deploy may change. The verbatim input does not.
        if model_json != stored.explicit:
            stored.model_digest = self.model_digest

    def _hash(self, text: str) -> str:
        if self._hidden or _PYDANTIC_MASK in str(self.stored.explicit):
            return slow_digest(text, self.name_in_log)  # resists guessing a secret
        return sha256(text.encode()).hexdigest()[:32]

    @property
    def model_json(self) -> dict[str, Any] | None:
        """The model's raw arguments, except hidden ones. None if application code made the call."""
        if self.model_arguments is None:
            return None
        visible = {name: value for name, value in self.model_arguments.items() if name not in self._hidden}
        return {name: as_json for name, value in visible.items() if (as_json := to_json_value(value)) is not UNSET}

    @property
    def model_digest(self) -> str:
        return self._hash(_SORTED_ENCODER.encode(self.model_json))[:16]

    @property
    def unlogged_values(self) -> list[Any]:
        """The values and client objects of the call that must stay out of the log."""
        if not self.tool.has_unlogged and not self._hidden and not self._has_nested_secrets:
            return []
        values = {**self.values, **self.values.nested}
        secrets = iter_secrets(dict(self.values), in_sets=True)
        return [*(values.get(name) for name in {*self.tool.unlogged, *self._hidden}), *secrets]

    def redact(self, text: str) -> str:
        """Mask verbatim occurrences of hidden values in a message for the model. Not sufficient for the log."""
        values = {**self.values, **self.values.nested}
        # A framework context references the entire run, so search only its user-supplied attributes.
        searched = [
            [getattr(value, name, None) for name in _USER_CONTEXT_ATTRIBUTES] if is_context(value) else value
            for value in self.values.values()
        ]
        hidden = [*(values.get(name) for name in self.tool.unlogged), *iter_secrets(searched, in_sets=True)]
        for secret in sorted(_iter_strings(hidden), key=len, reverse=True):
            if len(secret) >= _MIN_SECRET_LENGTH:
                text = text.replace(secret, "***")
        return text

    def recover_mutated(self) -> dict[str, Any]:
        """Rebuild the arguments that the tool mutated, so a retry gets the originals. Raises ValueChangedError."""
        parameters = self.tool.parameters
        originals = {}
        for name, as_json in self.stored.explicit.items():
            value = self.passed[name]
            is_kwargs = name == parameters.kwargs_name
            with suppress(NoBodyError):
                logged_part = {key: value[key] for key in as_json} if is_kwargs else value
                if pack_value(logged_part)[0] == as_json:
                    continue
            stored = StoredValue(deepcopy(as_json), self.stored.shapes.get(name))
            rebuilt = parameters.codecs.get(name, parameters.untyped_codec).deserialize_checked(stored)
            originals[name] = value | rebuilt if is_kwargs else rebuilt
        return originals

    @property
    def hidden_names(self) -> list[str]:
        """The hidden parameters that have a non-default value."""
        names = [name for name in self._hidden if not self._is_injected(name)]
        return sorted(name for name in names if self.values.get(name) != self.tool.defaults.get(name, UNSET))

    @property
    def hidden_texts(self) -> tuple[str, ...]:
        """Strings that must not reach the log, even as part of a key."""
        texts = (str(value) for values in self._hidden.values() for value in values if isinstance(value, str | int))
        return tuple(text for text in texts if len(text) >= _MIN_SECRET_LENGTH)

    @property
    def digest(self) -> str:
        """A digest for deriving a call id. It must be stable across attempts, so the model's input takes precedence."""
        digests = self.stored.digests
        text = self.fingerprint
        if MODEL_ARGUMENTS_KEY in digests:
            text = f"{digests[MODEL_ARGUMENTS_KEY]} {digests.get(UNLOGGED_KEY)}"
        return sha256(text.encode()).hexdigest()[:32]
