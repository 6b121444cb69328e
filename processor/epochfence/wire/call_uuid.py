"""The UUID of a call: its idempotency key in a form that every backend accepts.

Backends store these values, so the derivation never changes. It is version 5 of RFC 9562.
"""

from uuid import UUID, uuid5

from epochfence.errors import must_be

NAMESPACE = UUID("7c1f0b5e-3a64-4d29-9e57-b2d8a41c6f03")


def uuid_of(idempotency_key: str) -> str:
    """The dashed UUID of the call with this idempotency key."""
    return str(uuid5(NAMESPACE, idempotency_key))


class HasUuid:
    """Gives `uuid` and `uuid_for` to an object that knows the idempotency key of a call."""

    __slots__ = ()

    def _key_of_call(self) -> str:
        raise NotImplementedError

    @property
    def uuid(self) -> str:
        """The call's key for a backend: a dashed UUID. It is the same in each try, and in the call's undo."""
        return uuid_of(self._key_of_call())

    def uuid_for(self, request: str) -> str:
        """The key for another request of the call or of its undo, such as `uuid_for("refund")`."""
        must_be(str, request=request)
        return str(uuid5(UUID(self.uuid), request))
