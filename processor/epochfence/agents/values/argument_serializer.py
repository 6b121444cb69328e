"""Sort a tool call's arguments into those that are logged and those that are not, and convert both to JSON.

For `book(ctx, day=date(2030, 1, 2), card=SecretStr(...))`:

- `ctx`, the agent framework's context object, is dropped.
- `day` goes into `stored.explicit`, which is written to the log. Omitted parameters go into `stored.defaults`.
- `card` goes into `unlogged`, as do all Pydantic secrets and the parameters named in `@fenced(unlogged=...)`.
"""

from collections.abc import Mapping
from typing import Any

from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.classes import is_secret
from epochfence.agents.values.context_parameters import is_context
from epochfence.agents.values.fingerprints import JSON_SCALARS, to_json_value
from epochfence.agents.values.redaction import iter_secrets
from epochfence.agents.values.stored_arguments import (
    StoredArguments,
)
from epochfence.clients.bodies import NoBodyError

_PYDANTIC_MASK = "**********"


class ArgumentSerializer:
    """Serializes `passed` on construction. Raises NoBodyError if a logged argument is not serializable.

    `model_arguments` is what the LLM sent, or None if application code made the call.
    """

    def __init__(self, tool: FencedTool, passed: dict[str, Any], model_arguments: Mapping[str, Any] | None) -> None:
        self.tool = tool
        self.passed = passed
        self.model_arguments = model_arguments
        self.stored = StoredArguments(signature=tool.parameters.digest)
        self.unlogged: dict[str, list[Any]] = {}  # the sensitive values in each argument, for the caller to hash
        self.has_nested_secrets = False
        self._store_values()
        self._collect_nested_secrets()

    @property
    def has_secrets(self) -> bool:
        return bool(self.unlogged) or _PYDANTIC_MASK in str(self.stored.explicit)

    def is_injected(self, name: str) -> bool:
        """Return whether the framework or the application added this argument to those that the LLM sent."""
        return self.model_arguments is not None and name not in self.model_arguments

    def _store_values(self) -> None:
        parameters = self.tool.parameters
        stored = self.stored
        for name, value in self.passed.items():
            if name == parameters.kwargs_name and isinstance(value, dict):
                self._store_kwargs(name, value)
            elif self._is_context(name, value):
                continue
            elif self._is_unlogged(name, value):
                self._add_unlogged(name, value)
            else:
                self._store(name, value)
        for name, default in parameters.stored_defaults.items():
            if name not in self.passed:
                stored.defaults[name] = default

    def _store_kwargs(self, parameter: str, kwargs: dict[str, Any]) -> None:
        logged = {}
        for name, value in kwargs.items():
            if self._is_context(name, value):
                continue
            if self._is_unlogged(name, value):
                self._add_unlogged(name, value)
            else:
                logged[name] = value
        self._store(parameter, logged)

    def _is_context(self, name: str, value: Any) -> bool:
        return name in self.tool.contexts or (type(value) not in JSON_SCALARS and is_context(value))

    def _is_unlogged(self, name: str, value: Any) -> bool:
        return name in self.tool.unlogged or (type(value) not in JSON_SCALARS and is_secret(value))

    def _add_unlogged(self, name: str, value: Any) -> None:
        as_json = to_json_value(value.get_secret_value() if is_secret(value) else value)
        # Unserializable objects, such as connections, cannot be hashed and are dropped.
        if as_json is not UNSET:
            self.unlogged[name] = [as_json, *map(to_json_value, iter_secrets(value))]

    def _store(self, name: str, value: Any) -> None:
        parameters = self.tool.parameters
        try:
            as_json, shape, type_tag = parameters.codecs.get(name, parameters.untyped_codec).serialize(value)
        except NoBodyError:
            if self.is_injected(name) and name in parameters.defaults:
                return  # an optional dependency, such as a database handle
            raise NoBodyError(value, f"leave it out of the log with @fenced(unlogged={name!r})") from None
        self.stored.explicit[name] = as_json
        # Metadata for restoring the value: the types that JSON loses, and a checksum to verify them.
        if shape is not None:
            self.stored.shapes[name] = shape
        if type_tag:
            self.stored.type_tags[name] = type_tag

    def _collect_nested_secrets(self) -> None:
        """Pydantic stores nested secrets as asterisks, so calls that differ only in those would look equal."""
        for name, as_json in self.stored.explicit.items():
            if type(self.passed[name]) not in JSON_SCALARS and _PYDANTIC_MASK in str(as_json):
                self.has_nested_secrets = True
                secrets = list(iter_secrets(self.passed[name]))
                if secrets:
                    self.unlogged[name] = secrets
