"""Recompute `@asked` and `@sent`, by which calls that were stored without `@request` identify a model's input.

The model sends `{"item": "tea"}`, but the tool receives an `Order(item="tea", id=uuid4())`, whose id differs on a
retry. The *normalized* digest ignores arguments that equal their defaults, and reads 20.0 as 20. The *verbatim* digest
ignores nothing, so it still matches after a deploy has changed the defaults. New calls store neither.
"""

import json
from collections.abc import Callable, Mapping
from functools import cached_property
from hashlib import sha256
from typing import Any

from epochfence.agents.tool_options import UNSET
from epochfence.agents.values.argument_serializer import ArgumentSerializer
from epochfence.agents.values.fingerprints import fingerprint_arguments, to_json_value
from epochfence.agents.values.stored_arguments import StoredArguments


class ModelInput:
    """The arguments that a model sent, before the framework converted them."""

    def __init__(
        self, raw_arguments: Mapping[str, Any], serializer: ArgumentSerializer, hash_secret: Callable[[str], str]
    ) -> None:
        self._serializer = serializer
        self._hash_secret = hash_secret
        logged = {name: value for name, value in raw_arguments.items() if name not in serializer.unlogged}
        self.as_json = {name: found for name, value in logged.items() if (found := to_json_value(value)) is not UNSET}
        """Without the arguments that are unlogged, contain a secret, or are unserializable."""
        self._received = fingerprint_arguments(serializer.tool, serializer.stored)

    @cached_property
    def normalized_digest(self) -> str | None:
        """None if the tool has received the same values, which the log then has."""
        normalized = fingerprint_arguments(self._serializer.tool, StoredArguments(explicit=self.as_json))
        return None if normalized == self._received else self._hash(normalized)

    @cached_property
    def verbatim_digest(self) -> str:
        return self._hash(json.dumps(self.as_json, sort_keys=True))[:16]

    def _hash(self, text: str) -> str:
        if self._serializer.has_secrets:
            return self._hash_secret(text)  # resists guessing a secret
        return sha256(text.encode()).hexdigest()[:32]
