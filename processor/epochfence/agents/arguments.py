"""The arguments of one call: the values that its options see, their form in the log, and whether two calls are equal.

The log has the arguments by name. Names that begin with `@` are the fence's:

- `@types`: see `declared.SHAPES`
- `@unlogged`: a digest of the values that are left out
- `@object`: a digest of the object of a method
- `@asked`: a digest of the model's arguments, if the framework has changed them
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any
from uuid import UUID

from epochfence.agents.context_parameters import is_context
from epochfence.agents.declared import NOT_SAID, SHAPES, FencedTool
from epochfence.agents.keys import slow_digest
from epochfence.agents.values import is_secret, secrets_in
from epochfence.calls.call_log import read
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.errors import UsageError
from epochfence.protocol.events import ToolCall
from epochfence.stories.relations import CONVERSATION
from epochfence.wire.jsonl import canonical_json

_UNLOGGED, _OBJECT, _ASKED = "@unlogged", "@object", "@asked"
_MASK = b"**********"
_PLAIN = (str, int, float, bool, type(None))
_IDS = ("pk", "id", "uuid")
_BY_ID = "id "
_PRIVATE = re.compile(r"^_|password|secret|token|key", re.IGNORECASE)
_NAMES_A_THING = re.compile(r"(^|_)(id|no|nr|number|index|code|account|tenant)$", re.IGNORECASE)
_SHORTEST_SECRET = 4
_SORTED = json.JSONEncoder(sort_keys=True)


class Values(dict[str, Any]):
    """The arguments for `key`, `resource`, `before` and `labels`. For a method, `args["self"]` is its object."""

    owner: Any = NOT_SAID

    def __missing__(self, name: str) -> Any:
        if name == "self" and self.owner is not NOT_SAID:
            return self.owner
        raise KeyError(name)


def _as_json(value: Any) -> Any:
    return json.loads(as_bytes([value]))[0]


def json_of(value: Any) -> Any:
    """A value as the log would have it, or NOT_SAID if it has no such form."""
    try:
        return value if type(value) in _PLAIN else _as_json(value)
    except NoBodyError:
        return NOT_SAID


def comparable(tool: FencedTool, logged: Mapping[str, Any], *without: str) -> str:
    """One text for equal arguments in the log, whether their defaults were given or not."""
    defaults, left_out = tool.defaults, (SHAPES, _ASKED, *without)
    kept = {
        name: form
        for name, form in logged.items()
        if name not in left_out and (name not in defaults or json_of(defaults[name]) != form)
    }
    # Objects of two classes may have the same JSON.
    exact = {name: shape for name, shape in logged.get(SHAPES, {}).items() if isinstance(shape, list)}
    text = _SORTED.encode(kept | {SHAPES: exact} if exact else kept)
    return _SORTED.encode(json.loads(text, parse_float=_whole_or_float)) if ".0" in text else text


def _whole_or_float(text: str) -> float:
    """20.0 is 20."""
    return int(number) if (number := float(text)).is_integer() else number


def target_of(tool: FencedTool, arguments: bytes) -> bytes:
    """See `epochfence.calls.Tool.target`."""
    return comparable(tool, read(arguments)).encode()


class Given:
    """See the module. Raises NoBodyError for an argument that is logged and has no JSON.

    - `owner`: the object of a method. `is_only_owner`: the call needs no digest of it to be told from others.
    - `asked`: the model's own arguments, for a call that is the model's call.
    - `name`: the tool's name in the log. It is also the salt for the digest of secrets.
    """

    def __init__(
        self,
        tool: FencedTool,
        arguments: dict[str, Any],
        name: str,
        *,
        owner: Any = NOT_SAID,
        is_only_owner: bool = True,
        asked: Mapping[str, Any] | None = None,
    ) -> None:
        self._tool, self._arguments, self._asked, self.owner = tool, arguments, asked, owner
        self._name = name
        self.values = Values(tool.with_defaults(arguments))
        self.values.owner = owner
        self._hidden: dict[str, Any] = {}
        self._logged: dict[str, Any] = {}
        for argument, value in arguments.items():
            self._take(argument, value)
        self.body = as_bytes(canonical_json(self._logged))
        if _MASK in self.body:
            inner = {name: list(secrets_in(arguments[name])) for name in self._logged if name in arguments}
            self._hidden |= {name: found for name, found in inner.items() if found}
        digests = self._digests(is_only_owner)
        if digests:
            self._logged |= digests
            self.body = as_bytes(canonical_json(self._logged))
        self.what = comparable(tool, self._logged)
        """Equal for equal calls of the tool."""

    def _take(self, name: str, value: Any) -> None:
        tool, is_plain = self._tool, type(value) in _PLAIN
        if name in tool.contexts or (not is_plain and is_context(value)):
            return
        if name in tool.unlogged or (not is_plain and is_secret(value)):
            form = json_of(value.get_secret_value() if is_secret(value) else value)
            if form is not NOT_SAID:  # an object, such as a connection, does not make another call
                self._hidden[name] = [form, *map(json_of, secrets_in(value))]
            return
        try:
            self._logged[name], shape = (
                tool.forms[name].stored(value) if name in tool.forms else (_as_json(value), None)
            )
        except NoBodyError:
            if self._asked is not None and name not in self._asked and name in tool.defaults:
                return  # the framework has filled it
            raise NoBodyError(value, f"leave it out of the log with @fenced(unlogged={name!r})") from None
        if shape is not None:
            self._logged.setdefault(SHAPES, {})[name] = shape

    def _digests(self, is_only_owner: bool) -> dict[str, str]:
        digests, asked, salt = {}, self._asked, self._name
        # A value that the program adds to a model's call, such as a token, may be new in each try.
        hidden = {name: form for name, form in self._hidden.items() if asked is None or name in asked}
        if hidden:
            digests[_UNLOGGED] = slow_digest(json.dumps(hidden, sort_keys=True, default=repr), salt)
        if self.owner is not NOT_SAID and not is_only_owner:
            digests[_OBJECT] = _mark_of(self.owner)
        if asked is not None:
            forms = {name: json_of(value) for name, value in asked.items() if name not in self._hidden}
            text = comparable(self._tool, {name: form for name, form in forms.items() if form is not NOT_SAID})
            if text != comparable(self._tool, self._logged):
                has_secret = self._hidden or _MASK in self.body
                digests[_ASKED] = slow_digest(text, salt) if has_secret else sha256(text.encode()).hexdigest()[:32]
        return digests

    @property
    def hidden_texts(self) -> tuple[str, ...]:
        """Texts of values that must not reach the log, also not within a key."""
        texts = (str(form) for forms in self._hidden.values() for form in forms if isinstance(form, str | int))
        return tuple(text for text in texts if len(text) >= _SHORTEST_SECRET)

    @property
    def digest(self) -> str:
        """A short text that is the same in each try of the call."""
        text = f"{self._logged[_ASKED]} {self._logged.get(_UNLOGGED)}" if _ASKED in self._logged else self.what
        return sha256(text.encode()).hexdigest()[:32]

    @property
    def has_object_without_id(self) -> bool:
        """Whether the object of a method is known only by its texts."""
        return not self._logged.get(_OBJECT, _BY_ID).startswith(_BY_ID)

    def is_same(self, call: ToolCall) -> bool:
        """Whether a call has this tool and these arguments."""
        if call.tool != self._name:
            return False
        theirs, ours = read(call.arguments), self._logged
        if comparable(self._tool, theirs) == self.what:
            return True
        if _ASKED in ours and all(theirs.get(name) == ours.get(name) for name in (_ASKED, _UNLOGGED)):
            return True
        # Version 0.2.0 logged the arguments as it got them, and gave the call no label.
        return CONVERSATION not in call.labels and theirs in (json_of(self._arguments), json_of(self._asked))

    def doubt_about(self, call: ToolCall) -> Exception | None:
        """An error for a call in the log that may or may not be this one. None for other calls."""
        if call.tool != self._name or not self._may_be_same(call):
            return None
        return UsageError(
            f"{self._tool.name} was not called. An earlier try of this step made an equal call ({call.call_id}), on "
            "this object or on another. Give the objects an attribute `id`, or the tool a key"
        )

    def _may_be_same(self, call: ToolCall) -> bool:
        """Whether a call differs only in its object, and that may be this object with other texts."""
        theirs = read(call.arguments)
        is_known = theirs.get(_OBJECT, _BY_ID).startswith(_BY_ID) and not self.has_object_without_id
        if is_known or _OBJECT not in theirs:
            return False
        return comparable(self._tool, theirs, _OBJECT) == comparable(self._tool, self._logged, _OBJECT)


def _mark_of(owner: Any) -> str:
    """A text for an object that is the same in each process: its id, or else a digest of its public texts.

    Most numbers are left out, because a call often changes them: a balance, a counter.
    """
    kind = type(owner).__qualname__
    for name in _IDS:
        with suppress(Exception):  # a property may raise anything
            if isinstance(value := getattr(owner, name), str | int | UUID):
                return f"{_BY_ID}{kind} {value}"[:200]
    return f"{kind} {sha256(json.dumps(texts_of(owner), sort_keys=True).encode()).hexdigest()[:16]}"


def texts_of(owner: Any) -> dict[str, str]:
    """The public texts of an object, and the numbers that name it."""
    names = [*getattr(owner, "__dict__", ()), *getattr(type(owner), "__slots__", ())]
    return {
        name: str(value)
        for name in names
        if not _PRIVATE.search(name)
        and isinstance(
            value := getattr(owner, name, None), (str, UUID, int) if _NAMES_A_THING.search(name) else (str, UUID)
        )
    }
