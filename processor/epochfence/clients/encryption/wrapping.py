"""Protect the keys in a keyring with a master key, which lives elsewhere, such as in a KMS.

A tenant's key never changes, because the ids of its calls derive from it. The master key is what gets rotated.
"""

import hashlib
import pkgutil
from typing import Protocol, cast

from epochfence.errors import UsageError, extra

_MIN_MASTER_KEY_CHARS = 32


class KeyWrapper(Protocol):
    """Encrypts keys before the keyring stores them. The setting `key_wrapper` names one, as `module:object`.

    Both methods may block, and are called from several threads. A process unwraps each key once. `key_id` is not
    secret, and suits a KMS's encryption context. Any exception counts as an outage of the keyring.
    """

    def wrap(self, key: bytes, key_id: str) -> bytes:
        """Encrypt a key of 96 bytes with the current master key."""

    def unwrap(self, wrapped: bytes, key_id: str) -> bytes:
        """Decrypt what `wrap` has returned, with the current master key or an earlier one."""


class MasterKeys:
    """A `KeyWrapper` for master keys that you hold yourself: random texts of at least 32 characters, newest first.

    Example:

        from epochfence.clients.encryption import MasterKeys

        old, new = "a" * 32, "b" * 32  # from your secret store
        wrapped = MasterKeys(old).wrap(bytes(96), "0123456789ab")
        assert MasterKeys(new, old).unwrap(wrapped, "0123456789ab") == bytes(96)
    """

    def __init__(self, *master_keys: str) -> None:
        if not master_keys or any(type(key) is not str or len(key) < _MIN_MASTER_KEY_CHARS for key in master_keys):
            raise UsageError(
                f"a master key must be a str of at least {_MIN_MASTER_KEY_CHARS} characters: use `openssl rand -hex 32`"
            )
        self._keys = [hashlib.sha256(key.encode()).digest() for key in master_keys]

    def wrap(self, key: bytes, key_id: str) -> bytes:
        """Encrypt a key with the first master key."""
        with extra("encryption", is_usage_error=True):
            from cryptography.hazmat.primitives.keywrap import aes_key_wrap

        return aes_key_wrap(self._keys[0], key)

    def unwrap(self, wrapped: bytes, key_id: str) -> bytes:
        """Decrypt a key with whichever master key has wrapped it. Raises UsageError if none has."""
        with extra("encryption", is_usage_error=True):
            from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap

        for master_key in self._keys:
            try:
                return aes_key_unwrap(master_key, wrapped)
            except InvalidUnwrap:
                continue
        raise UsageError("none of the master keys has wrapped it")


def load_wrapper(name: str) -> KeyWrapper:
    """Import the object that the setting `key_wrapper` names."""
    try:
        wrapper = pkgutil.resolve_name(name)
    except (ImportError, AttributeError) as error:
        raise UsageError(f"key_wrapper {name!r} cannot be imported: {error}. Check PYTHONPATH") from None
    if isinstance(wrapper, type) or not all(callable(getattr(wrapper, method, None)) for method in ("wrap", "unwrap")):
        raise UsageError(f"key_wrapper {name!r} must be an object, not a class, with the methods `wrap` and `unwrap`")
    return cast(KeyWrapper, wrapper)
