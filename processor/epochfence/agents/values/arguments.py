"""Hold the arguments of one tool call, serialized so that an undo can use them and a retry can be recognized.

`CallArguments.body` is the JSON that is written to the log. `fingerprint` is a normalized text, which is equal for two
calls with the same arguments.

*Unlogged* arguments are Pydantic secrets and the parameters named in `@fenced(unlogged=...)`. Only a salted hash of
them reaches the log. That suffices to tell `pay(card=A)` from `pay(card=B)`.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from hashlib import sha256
from typing import Any

from epochfence.agents.identity.instance_tags import make_instance_tag
from epochfence.agents.identity.key_text import slow_digest
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.argument_serializer import ArgumentSerializer
from epochfence.agents.values.codec import StoredValue
from epochfence.agents.values.fingerprints import fingerprint_arguments
from epochfence.agents.values.model_input import ModelInput
from epochfence.agents.values.redaction import MIN_SECRET_LENGTH, iter_secrets, redact_secrets
from epochfence.agents.values.serialization import pack_value
from epochfence.agents.values.stored_arguments import (
    INSTANCE_KEY,
    NORMALIZED_INPUT_KEY,
    UNLOGGED_KEY,
)
from epochfence.agents.values.undo_arguments import FlattenedArguments
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.wire.jsonl import canonical_json


class CallbackArguments(FlattenedArguments):
    """The dict passed to the `key`, `resource`, `before` and `labels` callbacks. Methods also get `args["self"]`."""

    def __init__(self, values: Mapping[str, Any], instance: Any) -> None:
        super().__init__(values)
        self.lookup_only = {} if instance is UNSET else {"self": instance}  # readable by key, but not iterated


class CallArguments:
    """The arguments of one call. Raises NoBodyError if a logged argument is not serializable.

    - `name_in_log`: the tool's name, which also salts the digests of secrets.
    - `instance`: the `self` of a method. Unless `is_only_instance`, calls on different objects count as different.
    - `model_arguments`: the raw arguments before the framework converted them, if an LLM requested this call.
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

        self.values = self._build_callback_arguments()  # `passed` plus the defaults
        self._serializer = ArgumentSerializer(tool, arguments, model_arguments)
        self.stored = self._serializer.stored
        self.model_input = (
            None if model_arguments is None else ModelInput(model_arguments, self._serializer, salt=name_in_log)
        )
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
            values.lookup_only[parameters.kwargs_name] = self.passed.get(parameters.kwargs_name, {})
        return values

    def _store_digests(self) -> None:
        """Hash what distinguishes calls but is not logged: the LLM's input, secrets, and a method's `self`."""
        if self.model_input is not None:
            self.model_input.add_digests_to(self.stored)
        if unlogged := self._get_comparable_unlogged():
            unlogged_json = json.dumps(unlogged, sort_keys=True, default=repr)
            self.stored.digests[UNLOGGED_KEY] = slow_digest(unlogged_json, salt=self.name_in_log)
        if self.instance is not UNSET and not self._is_only_instance:
            self.stored.digests[INSTANCE_KEY] = make_instance_tag(self.instance)

    def _get_comparable_unlogged(self) -> dict[str, list[Any]]:
        """Skip the unlogged arguments that the framework injected: an access token may change with each attempt."""
        serializer = self._serializer
        return {name: values for name, values in serializer.unlogged.items() if not serializer.is_injected(name)}

    @property
    def digest(self) -> str:
        """A digest for deriving a call id. It must be stable across attempts, so the LLM's input takes precedence."""
        digests = self.stored.digests
        text = self.fingerprint
        if NORMALIZED_INPUT_KEY in digests:
            text = f"{digests[NORMALIZED_INPUT_KEY]} {digests.get(UNLOGGED_KEY)}"
        return sha256(text.encode()).hexdigest()[:32]

    def recover_mutated(self) -> dict[str, Any]:
        """Rebuild the arguments that the tool mutated, so a retry gets the originals. Raises ValueChangedError."""
        parameters = self.tool.parameters
        originals = {}
        for name, as_json in self.stored.explicit.items():
            value = self.passed[name]
            is_kwargs = name == parameters.kwargs_name
            with suppress(NoBodyError):
                logged_part = {key: value[key] for key in as_json} if is_kwargs else value
                current_json, _ = pack_value(logged_part)
                if current_json == as_json:
                    continue
            stored = StoredValue(deepcopy(as_json), self.stored.shapes.get(name))
            rebuilt = parameters.codecs.get(name, parameters.untyped_codec).deserialize_checked(stored)
            originals[name] = value | rebuilt if is_kwargs else rebuilt
        return originals

    @property
    def unlogged_names(self) -> list[str]:
        """The unlogged parameters that have a non-default value."""
        names = self._get_comparable_unlogged()
        return sorted(name for name in names if self.values.get(name) != self.tool.defaults.get(name, UNSET))

    @property
    def unlogged_texts(self) -> tuple[str, ...]:
        """The unlogged strings and integers as text, which must not appear in a call id or a resource name either."""
        unlogged = self._serializer.unlogged
        texts = (str(value) for values in unlogged.values() for value in values if isinstance(value, str | int))
        return tuple(text for text in texts if len(text) >= MIN_SECRET_LENGTH)

    @property
    def unlogged_values(self) -> list[Any]:
        """The original unlogged objects, including unserializable ones such as API clients."""
        if not self.tool.has_unlogged and not self._serializer.unlogged and not self._serializer.has_nested_secrets:
            return []
        values = {**self.values, **self.values.lookup_only}
        secrets = iter_secrets(dict(self.values), in_sets=True)
        return [*(values.get(name) for name in {*self.tool.unlogged, *self._serializer.unlogged}), *secrets]

    def redact(self, text: str) -> str:
        """Mask unlogged values in a message for the LLM. It misses escaped copies, so do not rely on it for the log."""
        values = {**self.values, **self.values.lookup_only}
        return redact_secrets(text, [values.get(name) for name in self.tool.unlogged], self.values.values())
