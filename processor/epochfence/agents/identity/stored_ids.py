"""Recognize calls stored by 0.2.0 and 0.3.0, so that a retry after an upgrade does not run them again.

A keyed call's id is derived from the text of its key, which those releases formatted differently.
"""

from typing import Any

from epochfence.agents.identity.key_text import SECRET_PREFIX, format_key
from epochfence.agents.values.arguments import CallArguments
from epochfence.agents.values.fingerprints import to_json_value
from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall


def may_have_legacy_id(call: ToolCall) -> bool:
    """Return whether a legacy id may match this call. For a newer call, the same id could mean a different key."""
    return not StoredArguments.parse(call.arguments).includes_defaults


def list_legacy_key_texts(arguments: CallArguments, keys: list[Any], tool_name: str, current_text: str) -> list[str]:
    """Return the key's legacy texts. `keys[0]` is the current key; the rest come from legacy argument layouts."""
    secrets = arguments.secret_texts
    texts = []
    if arguments.tool.parameters.kwargs_name is not None:
        texts += [format_key(key, tool_name, secrets) for key in keys[1:]]
    if not current_text.startswith(SECRET_PREFIX):  # 0.2.0 took `str` of a key
        texts += [text for text in map(str, keys) if text and not any(secret in text for secret in secrets)]
    return texts


def has_equal_raw_arguments(arguments: CallArguments, logged: StoredArguments, call: ToolCall) -> bool:
    """Return whether 0.2.0 stored this call with the same arguments. It logged them raw, and set no labels."""
    if logged.includes_defaults or logged.digests or CONVERSATION_LABEL in call.labels:
        return False
    return logged.explicit in (to_json_value(arguments.passed), to_json_value(arguments.model_arguments))
