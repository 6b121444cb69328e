"""Hash the raw arguments that an LLM sent, to recognize a retry even if the framework alters them.

The LLM sends `{"order": {"item": "tea"}}`, and the framework builds `Order(item="tea", id=uuid4())`. On a retry the
tool gets another id, but the LLM's input is the same. Two digests of that input can be logged:

- The *normalized* digest ignores arguments that equal their defaults, and reads 20.0 as 20.
- The *verbatim* digest ignores nothing, so it still matches after a deploy has changed the defaults.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Any

from epochfence.agents.identity.key_text import slow_digest
from epochfence.agents.tool_options import UNSET
from epochfence.agents.values.argument_serializer import ArgumentSerializer
from epochfence.agents.values.fingerprints import SORTED_ENCODER, fingerprint_arguments, to_json_value
from epochfence.agents.values.stored_arguments import (
    NORMALIZED_INPUT_KEY,
    StoredArguments,
)


class ModelInput:
    """`raw_arguments` is what the LLM sent, and `received` holds what the framework passed to the tool."""

    def __init__(self, raw_arguments: Mapping[str, Any], received: ArgumentSerializer, salt: str) -> None:
        self._raw_arguments = raw_arguments
        self._received = received
        self._salt = salt

    def to_json(self) -> dict[str, Any]:
        """Return the input without its secret and unserializable arguments."""
        logged = {name: value for name, value in self._raw_arguments.items() if name not in self._received.unlogged}
        return {name: as_json for name, value in logged.items() if (as_json := to_json_value(value)) is not UNSET}

    def add_digests_to(self, stored: StoredArguments) -> None:
        """Add each digest only if the input differs from the tool's arguments, which are logged anyway."""
        as_json = self.to_json()
        normalized = fingerprint_arguments(self._received.tool, StoredArguments(explicit=as_json))
        if normalized != fingerprint_arguments(self._received.tool, stored):
            stored.digests[NORMALIZED_INPUT_KEY] = self._hash(normalized)
        if as_json != stored.explicit:
            stored.verbatim_input_digest = self.compute_verbatim_digest()

    def compute_verbatim_digest(self) -> str:
        return self._hash(SORTED_ENCODER.encode(self.to_json()))[:16]

    def _hash(self, text: str) -> str:
        if self._received.has_secrets:
            return slow_digest(text, self._salt)  # resists guessing a secret
        return sha256(text.encode()).hexdigest()[:32]
