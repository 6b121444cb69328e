"""Tell whether a connection encrypts, without loading the modules that do."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from epochfence.clients.encryption.connection import EncryptedConnection


def get_encryption(connection: object) -> "EncryptedConnection | None":
    """Return the connection itself if it has a keyring."""
    return getattr(connection, "encryption", None)
