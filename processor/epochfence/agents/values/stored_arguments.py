"""The arguments of a fenced function in the log: a JSON object with the given values by name, and the fence's notes.

| name | holds |
|---|---|
| `@unlogged` | a digest of the values that are left out |
| `@object` | a digest of the object of a method |
| `@asked` | a digest of the model's arguments, if the framework has changed them |
| `@types` | the shape of each value that its annotation cannot rebuild, and the notes below |

| name in `@types` | holds |
|---|---|
| `@format` | 4. Versions 0.2.0 and 0.3.0 wrote none of these notes |
| `@signature` | a digest of the function's parameters, annotations and defaults |
| `@defaults` | the default of each parameter that the caller has left out. Null if it has no JSON |
| `@kinds` | the kind of each value that is more than JSON: a digest of its types, and the names of its classes |
| `@sent` | a digest of the model's arguments as it sent them, if they are not the given values |

The notes of format 4 stand within `@types`, and none is a list. So version 0.3.0 ignores them when it compares calls.
"""

from dataclasses import dataclass, field
from typing import Any

from epochfence.agents.values.serialization import Shape, StoredValue
from epochfence.calls.call_log import read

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
    """The parts of a call's arguments in the log. `given` has JSON forms, and `digests` the fence's by their names."""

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
        """Read the arguments of a ToolCall or a dispatch."""
        logged = read(body)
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
        """The object for the log."""
        notes = {_SIGNATURE: self.signature, _DEFAULTS: self.defaults, _KINDS: self.kinds, _SENT: self.sent}
        filled = {name: note for name, note in notes.items() if note}
        return {**self.given, **self.digests, SHAPES: {**self.shapes, **filled, _FORMAT: self.format}}

    @property
    def has_its_defaults(self) -> bool:
        """False for a call of version 0.2.0 or 0.3.0."""
        return self.format >= FORMAT

    @property
    def is_of_a_newer_version(self) -> bool:
        """Whether this version of epochfence does not know the rules of the call."""
        return self.format > FORMAT

    def given_value(self, name: str) -> StoredValue:
        """A value that the caller gave."""
        kind = None
        if self.has_its_defaults:
            kind = self.kinds.get(name, "")
        return StoredValue(self.given[name], self.shapes.get(name), kind)

    @property
    def forms(self) -> dict[str, Any]:
        """The JSON forms of all values that the tool got, as far as the log has them."""
        defaults = {name: default.form for name, default in self.defaults.items() if default is not None}
        return defaults | self.given
