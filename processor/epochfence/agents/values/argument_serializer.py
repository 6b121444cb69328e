"""Sort a call's arguments into those that the log stores, those that it only hashes, and those that it ignores.

For `book(ctx, day=date(2030, 1, 2), card=SecretStr(...))`, `day` becomes JSON in `stored`, `card` goes into `unlogged`,
and the framework's `ctx` goes nowhere. Fields that Pydantic excludes are left out of the JSON.
"""

import inspect
import io
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.classes import JSON_SCALARS, is_secret
from epochfence.agents.values.codec import ValueCodec
from epochfence.agents.values.context_parameters import is_context
from epochfence.agents.values.exclusions import NO_EXCLUSIONS, Exclusions, find_exclusions
from epochfence.agents.values.fingerprints import (
    to_json_value,
)
from epochfence.agents.values.redaction import iter_secrets
from epochfence.agents.values.stored_arguments import (
    StoredArguments,
)
from epochfence.agents.values.whole_values import is_rewindable, read_lazy_fields
from epochfence.clients.bodies import NoBodyError

_PYDANTIC_MASK = "**********"


class ArgumentSerializer:
    """Sorts `passed` into `stored` and `unlogged` on construction, and converts both to JSON.

    With `shows_excluded`, no field is left out. That form is only for comparison, and must never be stored.
    """

    def __init__(
        self,
        tool: FencedTool,
        passed: dict[str, Any],
        model_arguments: Mapping[str, Any] | None,
        *,
        shows_excluded: bool,
    ) -> None:
        self._shows_excluded = shows_excluded
        self.tool = tool
        self.passed = passed
        self.model_arguments = model_arguments
        self.stored = StoredArguments(signature=tool.parameters.digest)
        self.unlogged: dict[str, list[Any]] = {}  # what to hash of each argument that is unlogged or contains a secret
        self.has_nested_secrets = False
        self.has_opaque_values = False
        """Whether an argument has no JSON form."""
        self.exclusions_by_name: dict[str, Exclusions] = {}
        """Of each logged argument that has excluded fields. The entries of `**kwargs` are arguments too."""
        self._abridged: dict[str, Any] = {}
        self._store_values()
        self._collect_nested_secrets()

    @property
    def has_secrets(self) -> bool:
        return bool(self.unlogged) or _PYDANTIC_MASK in str(self.stored.explicit)

    def serialize_with_excluded_fields(self) -> StoredArguments:
        """Return the arguments with their excluded fields, as far as those have JSON.

        They are for this process only.
        """
        if not self._abridged:
            return self.stored
        whole = StoredArguments(dict(self.stored.explicit), dict(self.stored.shapes))
        for name, value in self._abridged.items():
            with suppress(NoBodyError):
                whole.explicit[name], shape, _ = self._get_codec(name).serialize(value, exclusions=NO_EXCLUSIONS)
                whole.shapes.pop(name, None)
                if shape is not None:
                    whole.shapes[name] = shape
        return whole

    def _get_codec(self, name: str) -> ValueCodec:
        return self.tool.parameters.codecs.get(name, self.tool.parameters.untyped_codec)

    def _find_exclusions(self, name: str, value: Any) -> Exclusions:
        if self._shows_excluded or type(value) in JSON_SCALARS:
            return NO_EXCLUSIONS
        exclusions = find_exclusions(value, self.tool.parameters.get_annotation(name))
        if exclusions:
            self._abridged[name] = value
            names = value if name == self.tool.parameters.kwargs_name else [name]
            self.exclusions_by_name |= dict.fromkeys(names, exclusions)
        return exclusions

    def is_injected(self, name: str) -> bool:
        """Return whether the framework or the application added this argument to those that the LLM sent."""
        return self.model_arguments is not None and name not in self.model_arguments

    def _store_values(self) -> None:
        parameters = self.tool.parameters
        for name, value in self.passed.items():
            if name == parameters.kwargs_name and isinstance(value, dict):
                self._store_kwargs(name, value)
            elif self.is_context(name, value):
                continue
            elif self.is_unlogged(name, value):
                self._add_unlogged(name, value)
            else:
                self._store(name, value)
        for name, default in parameters.stored_defaults.items():  # logged, since a deploy may change them
            if name not in self.passed:
                self.stored.defaults[name] = default

    def _store_kwargs(self, parameter: str, kwargs: dict[str, Any]) -> None:
        logged = {}
        for name, value in kwargs.items():
            if self.is_context(name, value):
                continue
            if self.is_unlogged(name, value):
                self._add_unlogged(name, value)
            else:
                logged[name] = value
        self._store(parameter, logged)

    def is_context(self, name: str, value: Any) -> bool:
        return name in self.tool.contexts or (type(value) not in JSON_SCALARS and is_context(value))

    def is_unlogged(self, name: str, value: Any) -> bool:
        return name in self.tool.unlogged or (type(value) not in JSON_SCALARS and is_secret(value))

    def _add_unlogged(self, name: str, value: Any) -> None:
        if isinstance(value, Iterator):
            as_json = self._describe_iterator(value)
        else:
            as_json = to_json_value(value.get_secret_value() if is_secret(value) else value)
        if as_json is not UNSET:  # an unserializable object, such as a connection, cannot be hashed
            self.unlogged[name] = [as_json, *map(to_json_value, iter_secrets(value))]
        else:
            self.has_opaque_values = True

    def _describe_iterator(self, iterator: Any) -> Any:
        """Return what to hash of a file, cursor or generator, but leave its items for the tool.

        Stored digests cover the lines of a file that a plain function gets, and nothing in any other case.
        """
        if isinstance(iterator, io.IOBase) and (iterator.closed or not iterator.readable()):
            return UNSET
        if is_rewindable(iterator) and not inspect.iscoroutinefunction(self.tool.function):
            with suppress(OSError):  # a text file cannot tell its position while it is iterated
                position = iterator.tell()
                lines = to_json_value(iterator)
                iterator.seek(position)
                return lines
        return []

    def _store(self, name: str, value: Any) -> None:
        parameters = self.tool.parameters
        try:
            if type(value) not in JSON_SCALARS:
                read_lazy_fields(value)
            exclusions = self._find_exclusions(name, value)
            as_json, shape, type_tag = self._get_codec(name).serialize(value, exclusions=exclusions)
        except NoBodyError:
            if self.is_injected(name) and name in parameters.defaults:
                self.has_opaque_values = True
                return  # an optional dependency, such as a database handle
            raise NoBodyError(value, f"leave it out of the log with @fenced(unlogged={name!r})") from None
        self.stored.explicit[name] = as_json
        # A shape has the types that JSON loses, such as "Decimal". A type tag is a checksum of the value's types.
        if shape is not None:
            self.stored.shapes[name] = shape
        if type_tag:
            self.stored.type_tags[name] = type_tag

    def _collect_nested_secrets(self) -> None:
        """Pydantic stores nested secrets as asterisks, so calls that differ only in those would look equal."""
        for name, as_json in self.stored.explicit.items():
            if type(self.passed[name]) not in JSON_SCALARS and _PYDANTIC_MASK in str(as_json):
                self.has_nested_secrets = True
                if secrets := list(iter_secrets(self.passed[name])):
                    self.unlogged[name] = secrets
