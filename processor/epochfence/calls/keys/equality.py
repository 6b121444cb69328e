"""Decide whether two calls are equal: the model sent the same JSON, or the tool receives the same whole values.

The arguments in the log cannot decide that. They are a copy for the undo, which has gained generated values, such as a
default of `uuid4()`, and lost the *hidden* ones: secrets, excluded fields and unlogged parameters. So a call also
stores digests of its request. Replays, keys, equal retries, the wait for an undo and the MCP proxy all compare these.

A digest must not let a reader of the log guess a hidden value. Its *scheme* says how it was made:

    sha        SHA-256, if nothing is hidden
    scrypt     an HMAC whose key is the scrypt digest of the hidden values
    a key id   an HMAC with one of the setting `digest_keys`

A request is stored in one scheme, and is hashed again in the scheme of each call that it is compared with.
"""

import hmac
import json
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

from epochfence.conventions.arguments import PLAIN, SCRYPT, StoredRequest, needs_key
from epochfence.errors import UsageError

_encode = json.JSONEncoder(sort_keys=True).encode
_DIGEST_LENGTH = 32


class DigestKeyMissingError(UsageError):
    """A call cannot be compared with an earlier one, so its tool did not start."""

    def __init__(self, call_id: str) -> None:
        super().__init__(
            f"it may repeat an earlier call ({call_id}), whose effect may stand. They cannot be compared, because the "
            "setting digest_keys lacks the key of that call. Do not try again until an operator has restored the key"
        )


class DigestKey:
    """One of the setting `digest_keys`. Only its `id` is stored."""

    def __init__(self, secret: str) -> None:
        self._secret = secret.encode(errors="surrogatepass")
        self.id = "key-" + self.digest("id", salt="")[:8]

    def digest(self, text: str, salt: str) -> str:
        message = f"{salt}\n{text}".encode(errors="surrogatepass")
        return hmac.digest(self._secret, message, "sha256").hex()[:_DIGEST_LENGTH]


def read_digest_keys(connection: object) -> tuple[DigestKey, ...]:
    """Return the keys of a connection's settings. The first one writes, and all of them read."""
    return tuple(map(DigestKey, getattr(connection, "digest_keys", ())))


class RequestPart(NamedTuple):
    """The JSON behind one field of a `StoredRequest`, and the texts in it that the log does not show."""

    json: Any
    hidden_texts: frozenset[str] = frozenset()


class Equality(Enum):
    EQUAL = auto()
    HIDDEN_VALUES_DIFFER = auto()
    OTHER_VALUES_DIFFER = auto()
    KEY_MISSING = auto()


class RequestHasher:
    """Hashes and compares one request. `parts` is keyed by the fields of `StoredRequest`.

    `slow_digest` takes a text and a salt. It runs once for all parts that hide the same texts.
    `has_hidden_values` asks for their scheme even if no part has any.
    """

    def __init__(
        self,
        parts: Mapping[str, RequestPart],
        salt: str,
        keys: Sequence[DigestKey],
        slow_digest: Callable[[str, str], str],
        *,
        has_hidden_values: bool = False,
    ) -> None:
        self._parts = parts
        self._salt = salt
        self._keys = {key.id: key for key in keys}
        self._slow_digest = slow_digest
        self._derived_keys: dict[frozenset[str], DigestKey] = {}
        self._request_by_scheme: dict[str, StoredRequest] = {}
        has_hidden_values |= any(part.hidden_texts for part in parts.values())
        self.scheme = next(iter(self._keys), SCRYPT) if has_hidden_values else PLAIN

    @property
    def stored(self) -> StoredRequest:
        return self._hash(self.scheme)

    def lacks_key(self, scheme: str) -> bool:
        return self.scheme != PLAIN and needs_key(scheme) and scheme not in self._keys

    def hash_in(self, scheme: str) -> StoredRequest | None:
        """Return the digests to compare with a call of that scheme, or None without its key. Never store them."""
        return None if self.lacks_key(scheme) else self._hash(scheme)

    def compare(self, logged: StoredRequest) -> Equality:
        current = self.hash_in(logged.scheme)
        if current is None:
            return Equality.KEY_MISSING
        if not set(current.digests).isdisjoint(logged.digests):
            return Equality.EQUAL
        return Equality.OTHER_VALUES_DIFFER if current.hidden == logged.hidden else Equality.HIDDEN_VALUES_DIFFER

    def _hash(self, scheme: str) -> StoredRequest:
        if scheme not in self._request_by_scheme:
            digests = {name: self._hash_part(name, part, scheme) for name, part in self._parts.items()}
            self._request_by_scheme[scheme] = StoredRequest(scheme, **digests)
        return self._request_by_scheme[scheme]

    def _hash_part(self, name: str, part: RequestPart, scheme: str) -> str:
        # A validator may turn 1 dollar into 100 cents, so what one call sent must not match what another received.
        text = _encode(["sent" if name == "filled" else name, part.json])
        if scheme == PLAIN or not part.hidden_texts:
            return sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]
        key = self._derive_key(part.hidden_texts) if scheme == SCRYPT else self._keys[scheme]
        return key.digest(text, self._salt)

    def _derive_key(self, hidden_texts: frozenset[str]) -> DigestKey:
        """The salt is one that no stored digest has, so the log does not hold the key."""
        if hidden_texts not in self._derived_keys:
            secret = self._slow_digest(_encode(sorted(hidden_texts)), f"request\n{self._salt}")
            self._derived_keys[hidden_texts] = DigestKey(secret)
        return self._derived_keys[hidden_texts]


class ComparableRequest(Protocol):
    """How the runtime compares a request that is more than its logged arguments."""

    @property
    def hasher(self) -> RequestHasher: ...

    @property
    def listed_request(self) -> StoredRequest:
        """The digests for the conversation's list of calls."""

    @property
    def former(self) -> "ComparableRequest | None":
        """The request as 0.8.0 logged it, if that differs."""

    def compute_target_in(self, scheme: str) -> bytes:
        """Return the target that a call of this scheme has, if it logged the same arguments."""

    def has_values_of(self, logged_arguments: bytes) -> bool:
        """Whether the tool would receive exactly what it did in that call, so that its undo covers this attempt."""
