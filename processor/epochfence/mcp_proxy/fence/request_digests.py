"""Compare MCP tool calls through `calls.equality`, since the log shows every secret argument as the same mask."""

import json
from collections.abc import Sequence
from functools import cached_property

from epochfence.calls.keys.equality import DigestKey, DigestKeyMissingError, Equality, RequestHasher, RequestPart
from epochfence.conventions.arguments import NO_SCHEME, REQUEST_KEY, needs_key, parse_request
from epochfence.mcp_proxy.fence.accounts import scrypt_digest
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.runtime_mapping import hash_call
from epochfence.protocol.events import ToolCall


class ProxiedRequest:
    def __init__(self, call: ProxiedCall, keys: Sequence[DigestKey]) -> None:
        self._tool, self._arguments, self._server = call.name, call.arguments, call.server_config.name
        masked = call.masker.masked_arguments
        self._hidden = {name: value for name, value in call.arguments.items() if masked.get(name) != value}
        texts = frozenset(json.dumps(value, sort_keys=True) for value in self._hidden.values())
        parts = {"sent": RequestPart(call.arguments, texts), "hidden": RequestPart(self._hidden, texts)}
        salt = f"{self._server}/{self._tool}"
        self._hasher = RequestHasher(parts, salt, keys, lambda text, salt: scrypt_digest(salt, text))

    def build_body_fields(self) -> dict[str, object]:
        """Return what a keyed call adds to its logged body."""
        return {"@types": {REQUEST_KEY: self._hasher.stored.to_json()}} if self._hidden else {}

    def find_differing_secrets(self, earlier: ToolCall) -> list[str]:
        """Name the masked arguments if one differs from the call that has the key. Raises DigestKeyMissingError."""
        logged = parse_request(earlier.arguments)
        if not logged.scheme or not self._hidden:
            return []
        equality = self._hasher.compare(logged)
        if equality is Equality.KEY_MISSING:
            raise DigestKeyMissingError(earlier.call_id)
        return [" or ".join(sorted(self._hidden))] if equality is Equality.HIDDEN_VALUES_DIFFER else []

    @cached_property
    def digest(self) -> str:
        """Stored with a call whose outcome a client may miss. With a digest key, it is `KEY_ID:DIGEST`."""
        scheme = self._hasher.scheme
        return f"{scheme}:{self._hasher.stored.sent}" if needs_key(scheme) else self._digests_without_key[0]

    def may_equal(self, digest: str) -> bool:
        """Compare with another call's `digest`. If its key is missing, the calls may be equal."""
        scheme, _, sent = digest.rpartition(":")
        if scheme == NO_SCHEME:
            return digest in self._digests_without_key
        current = self._hasher.hash_in(scheme)
        return current is None or current.sent == sent

    def lacks_key_of(self, digest: str) -> bool:
        return self._hasher.lacks_key(digest.rpartition(":")[0])

    @cached_property
    def _digests_without_key(self) -> list[str]:
        """The first is logged, so secrets need a slow hash. The fast one still matches calls from older releases."""
        digest = hash_call(self._tool, self._arguments)
        return [scrypt_digest(self._server, digest), digest] if self._hidden else [digest]
