"""Derive a UUIDv5 from a call's idempotency key, as a key format that every backend accepts.

Backends store these UUIDs, so the namespace and the derivation must never change.
"""

from uuid import UUID, uuid5

from epochfence.errors import require_type

NAMESPACE = UUID("7c1f0b5e-3a64-4d29-9e57-b2d8a41c6f03")


def derive_call_uuid(idempotency_key: str) -> str:
    return str(uuid5(NAMESPACE, idempotency_key))


class HasUuid:
    """Mixin that derives UUIDs from the idempotency key returned by `_get_call_key`."""

    __slots__ = ()

    def _get_call_key(self) -> str:
        raise NotImplementedError

    @property
    def uuid(self) -> str:
        """The idempotency key for a backend, as a dashed UUID. It is the same in every attempt and in the undo."""
        return derive_call_uuid(self._get_call_key())

    def uuid_for(self, request: str) -> str:
        """Return a separate key for an additional request of the call or its undo, such as `uuid_for("refund")`."""
        require_type(str, request=request)
        return str(uuid5(UUID(self.uuid), request))
