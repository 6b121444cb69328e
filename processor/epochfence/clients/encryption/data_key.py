"""A tenant's key, and what it does to a body, a text and a name.

The cipher is AES-SIV (RFC 5297), which is deterministic. The processor recognises a repeated event by its bytes, so
equal values of one call must give equal ciphertext. The *place*, a call's id or a ledger's name, is authenticated, so
equal values of two calls look different, and a value cannot be moved to another call.
"""

import base64
import hashlib
import hmac
from enum import StrEnum
from typing import TYPE_CHECKING

from epochfence.conventions.encrypted import ENCRYPTED, ERASED, Header, build_header, mark_erased
from epochfence.errors import extra

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

COMMON = ""
"""Stands for the tenant of the *common key*, which serves the calls without a tenant, and is never erased."""
SECRET_BYTES = 96
_CIPHER_KEY_BYTES = 64  # the rest is for the digests of names
_ABSENT, _PRESENT = b"\0", b"\1"  # the first byte of a body's plaintext


class KeyState(StrEnum):
    ACTIVE = "active"
    CLOSING = "closing"
    """An erasure has begun. New calls are refused, and the open ones may end."""
    ERASED = "erased"
    LOST = "lost"
    """The keyring does not have it. Never stored."""


def derive_key_id(secret: bytes) -> str:
    """The id derives from the secret, so that a wrong result of unwrapping is noticed."""
    return hashlib.sha256(b"epochfence key id" + secret).hexdigest()[:12]


def load_cipher_class() -> "type[AESSIV]":
    with extra("encryption", is_usage_error=True):
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    return AESSIV


class DataKey:
    """Without `secret`, it decrypts nothing, and what it is asked to encrypt is dropped."""

    __slots__ = ("_cipher", "id", "secret", "state", "tenant")

    def __init__(self, key_id: str, tenant: str, state: KeyState, secret: bytes | None = None) -> None:
        self.id = key_id
        self.tenant = tenant
        self.state = state
        self.secret = secret
        self._cipher = None if secret is None else load_cipher_class()(secret[:_CIPHER_KEY_BYTES])

    @property
    def _unreadable_text(self) -> str:
        return ERASED if self.state is KeyState.ERASED else ENCRYPTED

    def encrypt(self, body: bytes | None, place: str, *, tenant: str | None = None, kind: str = "") -> bytes:
        header = build_header(self.id, tenant, kind)
        if self._cipher is None:
            return mark_erased(header) if self.state is KeyState.ERASED else header
        return header + self._cipher.encrypt(_ABSENT if body is None else _PRESENT + body, [header + _encode(place)])

    def decrypt(self, body: bytes, header: Header, place: str) -> bytes | None:
        """A body that cannot be read keeps its header."""
        head = body[: header.size]
        plain = self._open(body[header.size :], head + _encode(place))
        if plain is None:
            return mark_erased(head) if self.state is KeyState.ERASED else body
        return None if plain == _ABSENT else plain[1:]

    def encrypt_text(self, text: str, place: str) -> str:
        if self._cipher is None or not text:
            return text and self._unreadable_text
        prefix = f"~enc:{self.id}:"
        ciphertext = self._cipher.encrypt(_encode(text), [_encode(prefix + place)])
        return prefix + base64.urlsafe_b64encode(ciphertext).rstrip(b"=").decode()

    def decrypt_text(self, text: str, place: str) -> str:
        """A text that cannot be read becomes one of `UNREADABLE`."""
        prefix, _, encoded = text.rpartition(":")
        plain = None
        if len(encoded) % 4 != 1:  # no base64 has that length
            plain = self._open(base64.urlsafe_b64decode(encoded + "=="), _encode(f"{prefix}:{place}"))
        return self._unreadable_text if plain is None else plain.decode(errors="surrogatepass")

    def hide_name(self, name: str) -> str:
        """Return a digest that stands for a name in an id. Only this key's holder can confirm a guess."""
        assert self.secret is not None, "a request is refused before it derives names from an unusable key"
        return "~" + hmac.digest(self.secret[_CIPHER_KEY_BYTES:], _encode(name), "sha256").hex()[:32]

    def _open(self, ciphertext: bytes, associated: bytes) -> bytes | None:
        if self._cipher is None:
            return None
        try:
            return self._cipher.decrypt(ciphertext, [associated])
        except Exception:  # noqa: BLE001 - InvalidTag, or for a truncated text whatever the library's version raises
            return None


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
