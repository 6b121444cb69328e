"""Under a keyring, encrypt the `PrivateFields` of ledger entries with the key of the tenant whose values they are.

The other fields stay plain, because the archiver and other tenants' calls must read them after an erasure too.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from epochfence.calls.ledgers.base import Ledger

if TYPE_CHECKING:
    from epochfence.clients.encryption.connection import EncryptedConnection


class FieldEncryption:
    def __init__(self, connection: "EncryptedConnection") -> None:
        self._connection = connection
        self.find_conversation_tenant: Callable[[str], Awaitable[str | None]] | None = None
        """Set if the agent has tenants."""

    async def encrypt(self, ledger: Ledger[Any], fields: dict[str, Any]) -> dict[str, Any]:
        private = ledger.private
        if private is None or all(fields.get(name) is None for name in private.names):
            return fields
        if private.call is not None:
            key = await self._connection.load_key_of_call(*private.call)
        else:
            tenant = private.tenant
            if private.conversation is not None and self.find_conversation_tenant is not None:
                tenant = await self.find_conversation_tenant(private.conversation)
            key = await self._connection.keys.load_for_old_call(tenant)
        return self._connection.encrypt_fields(fields, private.names, ledger.name, key)

    async def decrypt(self, ledger: Ledger[Any], fields: dict[str, Any]) -> dict[str, Any]:
        private = ledger.private
        if private is None or fields.keys().isdisjoint(private.names):
            return fields
        return await self._connection.decrypt_fields(fields, private.names, ledger.name)
