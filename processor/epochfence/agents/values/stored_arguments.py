"""The log format of a call's arguments: a JSON object of values by parameter name, plus metadata under `@` keys.

| key | holds |
|---|---|
| `@unlogged` | a digest of the secret and unlogged values |
| `@object` | for a method, a tag that identifies `self` |
| `@asked` | a digest of the model's normalized arguments, if the framework changed them |
| `@types` | the shape (type metadata) of each value that its annotation cannot restore, and the keys below |

| key in `@types` | holds |
|---|---|
| `@format` | 4. Versions 0.2.0 and 0.3.0 wrote none of these keys |
| `@signature` | a digest of the function's parameters, annotations and defaults |
| `@defaults` | the default of each omitted parameter, or null if it is not serializable |
| `@kinds` | the type tag of each non-JSON value: a digest of its types, and its class names |
| `@sent` | a digest of the model's verbatim arguments, if they differ from what the tool received |

Version 0.3.0 ignores non-list values in `@types` when it compares calls, which is why the newer keys are nested there.
"""

from dataclasses import dataclass, field
from typing import Any

from epochfence.agents.values.serialization import Shape, StoredValue
from epochfence.calls.call_log import parse_json_object

FORMAT = 4
SHAPES = "@types"
UNLOGGED = "@unlogged"
OBJECT = "@object"
ASKED = "@asked"
_FORMAT = "@format"
_SIGNATURE = "@signature"
_DEFAULTS = "@defaults"
_KINDS = "@kinds"
_SENT = "@sent"
_WITHOUT_NOTES = 3


@dataclass(slots=True)
class StoredArguments:
    """Parsed arguments. `explicit` has the JSON values that the caller passed; `digests` is indexed by `@` key."""

    given: dict[str, Any] = field(default_factory=dict)
    shapes: dict[str, Shape] = field(default_factory=dict)
    kinds: dict[str, str] = field(default_factory=dict)
    defaults: dict[str, StoredValue | None] = field(default_factory=dict)
    digests: dict[str, str] = field(default_factory=dict)
    signature: str = ""
    sent: str = ""
    format: int = FORMAT

    @classmethod
    def of(cls, body: bytes | None) -> "StoredArguments":
        logged = parse_json_object(body)
        stored = cls({name: form for name, form in logged.items() if not name.startswith("@")})
        stored.digests = {name: logged[name] for name in (UNLOGGED, OBJECT, ASKED) if name in logged}
        notes = logged.get(SHAPES, {})
        stored.format = notes.get(_FORMAT, _WITHOUT_NOTES)
        if stored.is_of_a_newer_version:
            return stored
        stored.shapes = {name: shape for name, shape in notes.items() if not name.startswith("@")}
        stored.kinds = notes.get(_KINDS, {})
        stored.signature = notes.get(_SIGNATURE, "")
        stored.sent = notes.get(_SENT, "")
        for name, default in notes.get(_DEFAULTS, {}).items():
            stored.defaults[name] = None if default is None else StoredValue(*default)
        return stored

    def to_json(self) -> dict[str, Any]:
        notes = {_SIGNATURE: self.signature, _DEFAULTS: self.defaults, _KINDS: self.kinds, _SENT: self.sent}
        filled = {name: note for name, note in notes.items() if note}
        return {**self.given, **self.digests, SHAPES: {**self.shapes, **filled, _FORMAT: self.format}}

    @property
    def has_its_defaults(self) -> bool:
        """False for a call of version 0.2.0 or 0.3.0."""
        return self.format >= FORMAT

    @property
    def is_of_a_newer_version(self) -> bool:
        return self.format > FORMAT

    def given_value(self, name: str) -> StoredValue:
        kind = None
        if self.has_its_defaults:
            kind = self.kinds.get(name, "")
        return StoredValue(self.given[name], self.shapes.get(name), kind)

    @property
    def forms(self) -> dict[str, Any]:
        """The JSON of every logged argument, including defaults."""
        defaults = {name: default.form for name, default in self.defaults.items() if default is not None}
        return defaults | self.given
