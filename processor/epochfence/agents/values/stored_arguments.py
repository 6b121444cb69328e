"""The log format of a call's arguments: a JSON object of values by parameter name, plus metadata under `@` keys.

| key | holds |
|---|---|
| `@unlogged` | a digest of the secret and unlogged values |
| `@object` | for a method, a tag that identifies `self` |
| `@asked` | a digest of the model's normalized arguments. It is only read: see input_digests.py |
| `@types` | the shape (type metadata) of each value that its annotation cannot restore, and the keys below |

| key in `@types` | holds |
|---|---|
| `@format` | 4 or 6, and 5 in older calls. Versions 0.2.0 and 0.3.0 wrote none of these keys |
| `@signature` | a digest of the function's parameters, annotations and defaults |
| `@defaults` | the default of each omitted parameter, or null if it is not serializable |
| `@kinds` | the type tag of each non-JSON value: a digest of its types, and its class names |
| `@sent` | a digest of the model's verbatim arguments, which is only read too |
| `@request` | the digests that identify the request, unless the logged arguments are all of it |
"""

from dataclasses import dataclass, field
from typing import Any

from epochfence.agents.values.codec import StoredValue
from epochfence.agents.values.shapes import Shape
from epochfence.calls.call_log import parse_json_object
from epochfence.conventions.arguments import NO_REQUEST, REQUEST_KEY, StoredRequest

CURRENT_FORMAT = 4
TYPES_KEY = "@types"
SECRETS_DIGEST_KEY = "@unlogged"
INSTANCE_KEY = "@object"
NORMALIZED_INPUT_KEY = "@asked"
_DIGEST_KEYS = (SECRETS_DIGEST_KEY, INSTANCE_KEY, NORMALIZED_INPUT_KEY)
_FORMAT_KEY = "@format"
_SIGNATURE_KEY = "@signature"
_DEFAULTS_KEY = "@defaults"
_TYPE_TAGS_KEY = "@kinds"
_VERBATIM_INPUT_KEY = "@sent"
_LEGACY_FORMAT = 3
_REQUEST_ONLY_FORMAT = 5
"""Releases 0.8 to 0.10 wrote this for some calls with `@request`. It reads like format 4."""
EXCLUDING_FORMAT = 6
"""Format 4, for a call that leaves out a field which calls of format 4 may show. A retry compares in the same form."""


@dataclass(slots=True)
class StoredArguments:
    """Parsed arguments. `explicit` has the JSON values that the caller passed; `digests` is indexed by `@` key."""

    explicit: dict[str, Any] = field(default_factory=dict)
    shapes: dict[str, Shape] = field(default_factory=dict)
    type_tags: dict[str, str] = field(default_factory=dict)
    defaults: dict[str, StoredValue | None] = field(default_factory=dict)
    digests: dict[str, str] = field(default_factory=dict)
    signature: str = ""
    verbatim_input_digest: str = ""
    format: int = CURRENT_FORMAT
    request: StoredRequest = NO_REQUEST
    had_excluding_format: bool = False

    @classmethod
    def parse(cls, body: bytes | None) -> "StoredArguments":
        logged = parse_json_object(body)
        stored = cls({key: value for key, value in logged.items() if not key.startswith("@")})
        stored.digests = {key: logged[key] for key in _DIGEST_KEYS if key in logged}
        metadata = logged.get(TYPES_KEY, {})
        stored.format = metadata.get(_FORMAT_KEY, _LEGACY_FORMAT)
        stored.had_excluding_format = stored.format == EXCLUDING_FORMAT
        if stored.format in (_REQUEST_ONLY_FORMAT, EXCLUDING_FORMAT) and REQUEST_KEY in metadata:
            stored.format = CURRENT_FORMAT
        if stored.has_newer_format:
            return stored
        stored.shapes = {key: shape for key, shape in metadata.items() if not key.startswith("@")}
        stored.type_tags = metadata.get(_TYPE_TAGS_KEY, {})
        stored.signature = metadata.get(_SIGNATURE_KEY, "")
        stored.request = StoredRequest.from_json(metadata.get(REQUEST_KEY))
        stored.verbatim_input_digest = metadata.get(_VERBATIM_INPUT_KEY, "")
        for key, default in metadata.get(_DEFAULTS_KEY, {}).items():
            stored.defaults[key] = None if default is None else StoredValue(*default)
        return stored

    def to_json(self) -> dict[str, Any]:
        metadata = {
            _SIGNATURE_KEY: self.signature,
            _DEFAULTS_KEY: self.defaults,
            _TYPE_TAGS_KEY: self.type_tags,
            REQUEST_KEY: self.request.scheme and self.request.to_json(),
        }
        non_empty = {name: value for name, value in metadata.items() if value}
        return {**self.explicit, **self.digests, TYPES_KEY: {**self.shapes, **non_empty, _FORMAT_KEY: self.format}}

    @property
    def includes_defaults(self) -> bool:
        """False for a call of version 0.2.0 or 0.3.0."""
        return self.format >= CURRENT_FORMAT

    @property
    def has_all_values(self) -> bool:
        """False if the log has only a digest of a secret, or of a method's `self`."""
        return self.digests.keys() <= {NORMALIZED_INPUT_KEY}

    @property
    def has_newer_format(self) -> bool:
        return self.format > CURRENT_FORMAT

    def get_explicit(self, name: str) -> StoredValue:
        type_tag = self.type_tags.get(name, "") if self.includes_defaults else None
        return StoredValue(self.explicit[name], self.shapes.get(name), type_tag)

    @property
    def json_values(self) -> dict[str, Any]:
        """The JSON of every logged argument, including defaults."""
        defaults = {name: default.as_json for name, default in self.defaults.items() if default is not None}
        return defaults | self.explicit
