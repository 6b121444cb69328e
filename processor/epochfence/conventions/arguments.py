"""The fields that a fenced call stores beside the user's values, in its arguments and its result.

    {"@tenant":"acme","order":7,"@types":{"@request":{"scheme":"sha","values":"9f2c…"}}}

- A *tenant* is one of the customers whom an agent serves, and whose calls must not mix. The arguments begin with it,
  so every dispatch carries it, and it takes none of the call's labels.
- `@request` has the digests that identify the request. A call has none if its logged arguments are its whole request,
  or if a release before 0.8.0 made it.
"""

import json
import re
from typing import Any, Final, NamedTuple, TypeGuard

MAX_TENANT_BYTES: Final = 256
_TENANT_PATTERN: Final = re.compile(rb'\{\s*"@tenant"\s*:\s*("(?:[^"\\]|\\.){1,1536}")')


def is_valid_tenant(name: object) -> TypeGuard[str]:
    """Whether this is a plain text that is not blank, is short enough, and fits into an environment variable."""
    if type(name) is not str or not name.strip() or "\0" in name:
        return False
    encoded = name.encode(errors="replace")
    return len(encoded) <= MAX_TENANT_BYTES and encoded.decode() == name


def add_tenant(arguments: bytes, tenant: str | None) -> bytes:
    """`arguments` are a JSON object without whitespace. They are not parsed, because they may be large."""
    if tenant is None:
        return arguments
    rest = b"}" if arguments == b"{}" else b"," + arguments[1:]
    return b'{"@tenant":%b%b' % (json.dumps(tenant, ensure_ascii=False).encode(), rest)


def remove_tenant(arguments: bytes) -> bytes:
    match = _TENANT_PATTERN.match(arguments)
    return arguments if match is None else b"{" + arguments[match.end() :].lstrip().removeprefix(b",")


def parse_tenant(arguments: bytes | None) -> str | None:
    """Read the tenant from a call's arguments, which may be any bytes."""
    match = _TENANT_PATTERN.match(arguments or b"")
    if match is None:
        return None
    try:
        name = json.loads(match[1])
    except ValueError:
        return None
    return name if is_valid_tenant(name) else None


REQUEST_KEY = "@request"
PLAIN = "sha"
SCRYPT = "scrypt"
NO_SCHEME = ""
"""The scheme of a call without digests. Any scheme but these three is the id of a digest key."""

_ENCODED_KEY = f'"{REQUEST_KEY}"'.encode()


class StoredRequest(NamedTuple):
    """The digests by which a retry is recognized, if the logged arguments alone cannot tell.

    Say a model sends `{"item": "tea"}`, and the tool gets `Order(item="tea", id=uuid4())`. A retry gets another id, so
    its logged arguments differ, but its `sent` is the same. After a deploy the model may spell out a default, and then
    `filled` or `values` is the same. So two requests are equal if they share one of these three `digests`.

    The other fields tell equal requests apart. The field names are stored, and an empty one does not apply to the call.
    """

    scheme: str = NO_SCHEME
    """How the digests were made: PLAIN, SCRYPT if they cover a secret, or the id of one of the `digest_keys`."""
    sent: str = ""
    """The model's JSON, before validation."""
    filled: str = ""
    """That JSON with the defaults of omitted parameters."""
    values: str = ""
    """All that the tool received."""
    hidden: str = ""
    """The part of `values` that the log does not show."""
    added: str = ""
    """The hidden values that the application added to a model's keyed call."""
    within: str = ""
    """The conversation, if the application added arguments. Equal JSON in another may be another user's."""
    objects: str = ""
    """The ids of the objects without a JSON form that the application passed to a keyed call."""

    @classmethod
    def from_json(cls, stored: object) -> "StoredRequest":
        if not isinstance(stored, dict):
            return NO_REQUEST
        return cls(**{name: str(digest) for name, digest in stored.items() if name in cls._fields})

    def to_json(self) -> dict[str, Any]:
        return {name: digest for name, digest in self._asdict().items() if digest}

    @property
    def digests(self) -> tuple[str, ...]:
        """Two requests in one conversation are equal if they share one of these."""
        return tuple(filter(None, (self.sent, self.filled, self.values)))

    @property
    def global_digests(self) -> tuple[str, ...]:
        """Like `digests`, for requests from any conversations.

        Two users' models may both send `{"plan": "gold"}`, to which the application adds each one's account. So the
        digests of the model's JSON count only `within` their conversation. `values` includes the account.
        """
        return tuple(digest if digest == self.values else digest + self.within for digest in self.digests)


NO_REQUEST = StoredRequest()


def needs_key(scheme: str) -> bool:
    return scheme not in (NO_SCHEME, PLAIN, SCRYPT)


def parse_request(arguments: bytes | None) -> StoredRequest:
    """Read the digests from a ToolCall's arguments, which may be any bytes."""
    if not arguments or _ENCODED_KEY not in arguments:
        return NO_REQUEST
    try:
        return StoredRequest.from_json(json.loads(arguments)["@types"][REQUEST_KEY])
    except (ValueError, LookupError, TypeError, RecursionError):
        return NO_REQUEST


def are_equal_logged_calls(first: bytes | None, second: bytes | None) -> bool:
    """Whether the arguments of two calls of one tool prove their requests equal."""
    shared = set(parse_request(first).global_digests).intersection(parse_request(second).global_digests)
    return first == second or bool(shared)


AFTER_KEY: Final = "@after"
"""In the payload of a result: the digest of the state in which the tool has left its resources."""
