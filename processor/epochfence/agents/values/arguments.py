"""Serialize and fingerprint the arguments of one fenced call.

Ordinary arguments are logged as JSON (their *form*), with type metadata (their *shape*). *Hidden* arguments, meaning
Pydantic secrets and those listed in `unlogged=`, are logged only as a digest. Framework context objects are skipped.
The fingerprint lets a retry be matched to the logged call.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from hashlib import sha256
from typing import Any

from epochfence.agents.identity.key_text import slow_digest
from epochfence.agents.identity.method_objects import mark_of
from epochfence.agents.tool_options import NOT_SAID, FencedTool
from epochfence.agents.values.classes import is_secret
from epochfence.agents.values.context_parameters import is_context
from epochfence.agents.values.serialization import StoredValue, packed, parts_of, secrets_in
from epochfence.agents.values.stored_arguments import ASKED, OBJECT, SHAPES, UNLOGGED, StoredArguments
from epochfence.agents.values.undo_arguments import KeywordValues
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.wire.jsonl import canonical_json

_MASK = "**********"
_PLAIN = (str, int, float, bool, type(None))
_OF_THE_PROGRAM = ("deps", "context", "config", "state")
_SHORTEST_SECRET = 4
_SORTED = json.JSONEncoder(sort_keys=True)


class Values(KeywordValues):
    """The dict passed to the `key`, `resource`, `before` and `labels` callbacks. Methods also get `args["self"]`."""

    def __init__(self, values: Mapping[str, Any], owner: Any) -> None:
        super().__init__(values)
        self.nested = {} if owner is NOT_SAID else {"self": owner}


def json_of(value: Any) -> Any:
    """Return the value's JSON form, or UNSET if it is not serializable."""
    try:
        if type(value) in _PLAIN:
            return value
        return json.loads(as_bytes([value]))[0]
    except NoBodyError:
        return NOT_SAID


def comparable(tool: FencedTool, stored: StoredArguments) -> str:
    """Return a canonical string for the arguments, the same whether defaults were passed or omitted."""
    defaults = tool.defaults
    kept = {
        name: form for name, form in stored.given.items() if name not in defaults or json_of(defaults[name]) != form
    }
    kept |= {name: digest for name, digest in stored.digests.items() if name != ASKED}
    exact = {name: shape for name, shape in stored.shapes.items() if isinstance(shape, list)}
    if exact:
        kept[SHAPES] = exact  # objects of two classes may have the same JSON
    text = _SORTED.encode(kept)
    if ".0" in text:
        return _SORTED.encode(json.loads(text, parse_float=_whole_or_float))
    return text


def _whole_or_float(text: str) -> float:
    """Parse 20.0 as 20, so that both have the same fingerprint."""
    number = float(text)
    if number.is_integer():
        return int(number)
    return number


def target_of(tool: FencedTool, arguments: bytes) -> bytes:
    """Fingerprint the values that the tool received, including defaults that have changed since.

    If two calls share this fingerprint, undoing one may remove the other's effect.
    """
    stored = StoredArguments.of(arguments)
    for name, default in stored.defaults.items():
        if default is not None and default != tool.parameters.stored_defaults.get(name, default):
            stored.given[name] = default.form
    return comparable(tool, stored).encode()


def _texts_in(value: Any) -> Iterator[str]:
    """Yield every string, bytes value and number nested in a value, as a string."""
    parts = value if isinstance(value, Mapping) else parts_of(value)
    if parts is not None:
        value = list(parts.values())
    if isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from _texts_in(item)
    elif isinstance(value, bytes):
        yield value.decode(errors="replace")
    elif isinstance(value, str | int | float) and not isinstance(value, bool):
        yield str(value)


class Given:
    """The arguments of one call. Raises NoBodyError if a logged argument is not serializable.

    - `name_in_log`: the tool's name, which also salts the digests of secrets.
    - `instance`: the `self` of a method. Unless `is_only_instance`, it is part of the call's identity.
    - `model_arguments`: the raw arguments before the framework converted them, if a model requested this call.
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
        self.tool = tool
        self.arguments = arguments
        self.name = name
        self.owner = owner
        self.asked = asked
        self._is_only_owner = is_only_owner
        self._hidden: dict[str, Any] = {}
        self.values = self._values()
        self.stored = StoredArguments(signature=tool.parameters.digest)
        self._store_values()
        self._store_digests()
        self.body = as_bytes(canonical_json(self.stored.to_json()))
        self.what = comparable(tool, self.stored)

    def under_name(self, name: str) -> "Given":
        """Return a copy serialized under a former tool name, which changes the salt."""
        return Given(
            self.tool, self.arguments, name, owner=self.owner, is_only_owner=self._is_only_owner, asked=self.asked
        )

    def _values(self) -> Values:
        parameters = self.tool.parameters
        values = Values(parameters.flat(parameters.defaults | self.arguments), self.owner)
        if parameters.keywords is not None:
            values.nested[parameters.keywords] = self.arguments.get(parameters.keywords, {})
        return values

    def _store_values(self) -> None:
        parameters = self.tool.parameters
        stored = self.stored
        for name, value in self.arguments.items():
            if name == parameters.keywords and isinstance(value, dict):
                self._store(name, {key: item for key, item in value.items() if not self._set_aside(key, item)})
            elif not self._set_aside(name, value):
                self._store(name, value)
        for name, default in parameters.stored_defaults.items():
            if name not in self.arguments:
                stored.defaults[name] = default
        # Pydantic serializes nested secrets as asterisks. Include their real values in the digest.
        for name, form in stored.given.items():
            if type(self.arguments[name]) not in _PLAIN and _MASK in str(form):
                secrets = list(secrets_in(self.arguments[name]))
                if secrets:
                    self._hidden[name] = secrets

    def _set_aside(self, name: str, value: Any) -> bool:
        """Return whether the value must stay out of the log. Hidden values are saved for the digest."""
        is_plain = type(value) in _PLAIN
        if name in self.tool.contexts or (not is_plain and is_context(value)):
            return True
        if name not in self.tool.unlogged and (is_plain or not is_secret(value)):
            return False
        form = json_of(value.get_secret_value() if is_secret(value) else value)
        # Unserializable objects, such as connections, are not part of the call's identity.
        if form is not NOT_SAID:
            self._hidden[name] = [form, *map(json_of, secrets_in(value))]
        return True

    def _store(self, name: str, value: Any) -> None:
        parameters = self.tool.parameters
        try:
            form, shape, kind = parameters.forms.get(name, parameters.untyped).stored(value)
        except NoBodyError:
            if self.asked is not None and name not in self.asked and name in parameters.defaults:
                return  # injected by the framework
            raise NoBodyError(value, f"leave it out of the log with @fenced(unlogged={name!r})") from None
        self.stored.given[name] = form
        if shape is not None:
            self.stored.shapes[name] = shape
        if kind:
            self.stored.kinds[name] = kind

    def _store_digests(self) -> None:
        stored = self.stored
        asked = self.asked
        # Ignore values that the application injects into a model's call: a token may change with each attempt.
        hidden = {name: form for name, form in self._hidden.items() if asked is None or name in asked}
        sent = self.sent_forms
        if sent is not None:
            sent_text = comparable(self.tool, StoredArguments(sent))
            if sent_text != comparable(self.tool, stored):
                stored.digests[ASKED] = self._digest_of(sent_text)
            if sent != stored.given:
                stored.sent = self.sent_digest
        if hidden:
            stored.digests[UNLOGGED] = slow_digest(json.dumps(hidden, sort_keys=True, default=repr), self.name)
        if self.owner is not NOT_SAID and not self._is_only_owner:
            stored.digests[OBJECT] = mark_of(self.owner)

    def _digest_of(self, text: str) -> str:
        if self._hidden or _MASK in str(self.stored.given):
            return slow_digest(text, self.name)
        return sha256(text.encode()).hexdigest()[:32]

    @property
    def sent_forms(self) -> dict[str, Any] | None:
        """The model's raw arguments, except hidden ones. None if application code made the call."""
        if self.asked is None:
            return None
        forms = {name: json_of(value) for name, value in self.asked.items() if name not in self._hidden}
        return {name: form for name, form in forms.items() if form is not NOT_SAID}

    @property
    def sent_digest(self) -> str:
        """A digest of `model_json`, which is unaffected by changes to the tool."""
        return self._digest_of(_SORTED.encode(self.sent_forms))[:16]

    @property
    def unlogged(self) -> list[Any]:
        """The values and client objects of the call that must stay out of the log."""
        if not self.tool.has_unlogged and not self._hidden:
            return []
        values = {**self.values, **self.values.nested}
        return [*(values.get(name) for name in {*self.tool.unlogged, *self._hidden}), *secrets_in(dict(self.values))]

    def masked(self, text: str) -> str:
        """Mask verbatim occurrences of hidden values in a message for the model. Not sufficient for the log."""
        values = {**self.values, **self.values.nested}
        # A framework context references the entire run, so search only its user-supplied attributes.
        searched = [
            [getattr(value, name, None) for name in _OF_THE_PROGRAM] if is_context(value) else value
            for value in self.values.values()
        ]
        hidden = [*(values.get(name) for name in self.tool.unlogged), *secrets_in(searched)]
        for part in sorted(_texts_in(hidden), key=len, reverse=True):
            if len(part) >= _SHORTEST_SECRET:
                text = text.replace(part, "***")
        return text

    def changed_in_place(self) -> dict[str, Any]:
        """Return the original values of arguments mutated since the call started. Raises ValueChangedError."""
        parameters = self.tool.parameters
        logged = {}
        for name, form in self.stored.given.items():
            value = self.arguments[name]
            is_keywords = name == parameters.keywords
            with suppress(NoBodyError):
                if packed({key: value[key] for key in form} if is_keywords else value)[0] == form:
                    continue
            stored = StoredValue(deepcopy(form), self.stored.shapes.get(name))
            rebuilt = parameters.forms.get(name, parameters.untyped).recovered(stored)
            logged[name] = value | rebuilt if is_keywords else rebuilt
        return logged

    @property
    def hidden_names(self) -> list[str]:
        """The hidden parameters that have a non-default value."""
        names = [name for name in self._hidden if self.asked is None or name in self.asked]
        return sorted(name for name in names if self.values.get(name) != self.tool.defaults.get(name, NOT_SAID))

    @property
    def hidden_texts(self) -> tuple[str, ...]:
        """Strings that must not reach the log, even as part of a key."""
        texts = (str(form) for forms in self._hidden.values() for form in forms if isinstance(form, str | int))
        return tuple(text for text in texts if len(text) >= _SHORTEST_SECRET)

    @property
    def digest(self) -> str:
        """A digest of the arguments that is stable across attempts."""
        digests = self.stored.digests
        text = f"{digests[ASKED]} {digests.get(UNLOGGED)}" if ASKED in digests else self.what
        return sha256(text.encode()).hexdigest()[:32]
