"""Give an identity to each call that a FastMCP tool makes through its own server.

Calls with the same identity are deduplicated. A client's call is identified by its request's idempotency key. But if
`plan_trip` calls `book` twice through the server, all three calls belong to one request. So a nested call is identified
by its parent, a digest of its name and arguments, and how often the parent has already made that same call.
"""

import hashlib
import json
from collections import Counter
from contextvars import ContextVar
from dataclasses import dataclass, field, replace

from epochfence.agents.adapter import CallIdentity
from epochfence.agents.scope.call_sites import ModelCall


@dataclass(frozen=True)
class ActiveCall:
    """A tool call that the middleware is currently handling."""

    request_handle: object  # unique to the client's request
    server: object
    call: ModelCall
    is_nested: bool = False
    child_count_by_digest: Counter[str] = field(default_factory=Counter)

    def add_child(self, call: ModelCall, server: object, *, has_idempotency_key: bool) -> "ActiveCall":
        """Count a call made during this one, and return it with the identity under which it must run."""
        digest = _hash_call(call)
        occurrence = self.child_count_by_digest[digest]
        self.child_count_by_digest[digest] += 1
        if occurrence == 0 and self._is_forwarded_as(call, server):
            return ActiveCall(self.request_handle, server, call)
        # The four values are hashed into the call's id. "inside" is a filler, as no model supplied a tool_call_id.
        identity = CallIdentity(self.call.identity().call_id, digest, "inside", occurrence)
        # Version 0.2.0 logged the first occurrence under the request's key, so a retry must look there too.
        legacy_identities = [call.identity()] if has_idempotency_key and occurrence == 0 else []
        nested_call = replace(call, identity=lambda: identity, earlier=lambda: legacy_identities)
        return ActiveCall(self.request_handle, server, nested_call, is_nested=True)

    def remove_child(self, call: ModelCall) -> None:
        """Stop counting a call that had no effect, so that its retry gets the same identity."""
        self.child_count_by_digest[_hash_call(call)] -= 1

    def _is_forwarded_as(self, call: ModelCall, server: object) -> bool:
        """Whether `call` is still the client's own call, as when `trips_book` reaches a mounted server as `book`."""
        if server is self.server or call.arguments != self.call.arguments:
            return False
        return f"_{self.call.name}".endswith(f"_{call.name}") and not self.is_nested


ACTIVE_CALL: ContextVar[ActiveCall | None] = ContextVar("epochfence_fastmcp_call", default=None)


def find_parent_call(request_handle: object) -> ActiveCall | None:
    active = ACTIVE_CALL.get()
    return active if active is not None and active.request_handle is request_handle else None


def _hash_call(call: ModelCall) -> str:
    return hashlib.sha256(json.dumps([call.name, call.arguments], sort_keys=True, default=repr).encode()).hexdigest()
