"""The digests that identify a fenced call's request, as stored under `@types.@request` in its arguments.

A call has none if its logged arguments are its whole request, or if a release before 0.8.0 made it.
"""

import json
from typing import Any, NamedTuple

REQUEST_KEY = "@request"
PLAIN = "sha"
SCRYPT = "scrypt"
NO_SCHEME = ""
"""The scheme of a call without digests. Any scheme but these three is the id of a digest key."""

_ENCODED_KEY = f'"{REQUEST_KEY}"'.encode()


class StoredRequest(NamedTuple):
    """The field names are stored. An empty field does not apply to the call."""

    scheme: str = NO_SCHEME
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
        """Like `digests`, for requests from any conversations."""
        if not self.within:
            return self.digests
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
