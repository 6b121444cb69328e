"""Compare the states that `before` reads, by digests that are safe to store.

A *state* is a text: the canonical JSON of a value, or the class of an error, as when `before` raises for a record that
the tool has deleted. A digest is `SCHEME:HEX`. The state after a call may contain an argument that the log hides, so
the scheme is the newest of the `digest_keys`, or else scrypt for a call with hidden values.
"""

import json
from collections.abc import Iterable, Sequence
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import Any

from epochfence.agents.identity.key_text import slow_digest
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.serialization import pack_value
from epochfence.agents.values.shapes import has_omitted_fields
from epochfence.agents.values.stored_arguments import SECRETS_DIGEST_KEY, StoredArguments
from epochfence.calls.keys.equality import DigestKey
from epochfence.calls.ledgers import StateChange
from epochfence.clients.tool_errors.classification import classify
from epochfence.conventions.arguments import SCRYPT
from epochfence.system.threads import digest_threads

UNREAD = "unread"
"""Stored in place of a digest if the state could not be read. It matches no state."""
CONTEXT_BOUND = "context-bound"
"""Stored in place of a digest if `before` reads another state for its caller than it does for an undo."""
ABSENT = "absent"
"""The state of a record for which `before` raises "not found"."""
_ERROR_PREFIX = "error "
_SHA256 = "sha256"
_SALT = "state"  # the same for all tools, because the calls on one resource compare each other's digests
_ABSENT_STATUSES = (HTTPStatus.NOT_FOUND, HTTPStatus.GONE)


def format_state(tool: FencedTool, serialized: bytes) -> str:
    """The order of a dict or a set does not count, since it may differ between reads and between processes."""
    as_json, _ = pack_value(tool.old_state(serialized), with_classes=True)
    return json.dumps(as_json, sort_keys=True)


def parse_state(state: str) -> Any:
    """Return a state's JSON value. An absent record is None, and an unknown error equals no JSON value."""
    if state.startswith(_ERROR_PREFIX):
        return object()
    return None if state == ABSENT else json.loads(state)


def format_error_state(error: Exception) -> str | None:
    """Return None for an outage or a denied request, which says nothing about the record."""
    classification = classify(error)
    if classification.response is not None:
        return ABSENT if classification.response.status in _ABSENT_STATUSES else None
    if classification.is_outage or isinstance(error, TimeoutError | ConnectionError):
        return None
    return ABSENT if isinstance(error, FileNotFoundError | KeyError) else _ERROR_PREFIX + type(error).__name__


def trace_states(digests: Iterable[str], changes: Sequence[StateChange]) -> set[str]:
    """Return `digests`, and those of every state that undos have made of them."""
    traced = set(digests)
    while reached := {change.left for change in changes if change.found in traced} - traced:
        traced |= reached
    return traced


class StateHasher:
    """Hashes the states of one call."""

    def __init__(self, tool: FencedTool, arguments: StoredArguments, keys: Sequence[DigestKey]) -> None:
        self._keys = {key.id: key for key in keys}
        has_secrets = tool.has_unlogged or SECRETS_DIGEST_KEY in arguments.digests
        has_hidden_values = has_secrets or any(map(has_omitted_fields, arguments.shapes.values()))
        self._scheme = next(iter(self._keys), SCRYPT if has_hidden_values else _SHA256)

    async def digest(self, state: str) -> str:
        return await self._digest(state, self._scheme)

    async def digest_like(self, state: str, others: Iterable[str]) -> set[str]:
        """Return the state's digest in the scheme of each of `others`, unless its key is missing."""
        schemes = {other.partition(":")[0] for other in others} & {_SHA256, SCRYPT, *self._keys}
        return {await self._digest(state, scheme) for scheme in sorted(schemes)}

    def can_compare(self, digest: str) -> bool:
        return digest.partition(":")[0] in (_SHA256, SCRYPT, *self._keys)

    async def _digest(self, state: str, scheme: str) -> str:
        if scheme == _SHA256:
            return f"{scheme}:{sha256(state.encode()).hexdigest()[:32]}"
        if scheme == SCRYPT:
            return f"{scheme}:{await digest_threads.start(partial(slow_digest, state, _SALT))}"
        return f"{scheme}:{self._keys[scheme].digest(state, _SALT)}"
