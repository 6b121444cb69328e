"""Mask credentials in an exception's arguments and attributes before they are logged, preserving their structure.

Secrets are recognized by pattern, by field name, and by comparison with *clients*: unlogged arguments such as an SDK
client, whose API key an error message might echo.
"""

import json
import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby, islice
from numbers import Number
from types import ModuleType
from typing import Any, Literal

from epochfence.agents.values.serialization import is_secret, packed
from epochfence.clients.bodies import NoBodyError
from epochfence.text.secret_masking import is_secret_name, without_credentials

_MASK = "***"
_HARMLESS_HEADER = re.compile(r"content-type|retry-after|etag|status|.*rate-?limit.*|.*request-?id", re.IGNORECASE)
_CODE = re.compile(r"[A-Za-z_.]{0,48}|\d[\dA-Z]{1,4}")
"""As in `card_declined`, `ConditionalCheckFailedException` and `23505`."""
_WORD = re.compile(r"\W{0,4}(?:[A-Z]?[a-z_.'-]{0,48}|[A-Z_]{1,48}|\d\d?)\W{0,4}")
_SHORTEST_SECRET = 4
_FRAGMENT = 8
"""Errors may truncate a secret, so any substring of this length is masked."""
_MOST_PARTS = 2_000
_LONGEST_TEXT = 4_000

KeptText = Literal["all", "words", "codes"]
"""What stays unmasked: all text, only ordinary words, or only strings that consist of an error code."""


def is_client(unlogged: Any) -> bool:
    """Return whether an unlogged argument is a client (an unserializable object, or None) rather than data."""
    if isinstance(unlogged, Collection | Iterator | Number):
        return False
    try:
        packed(unlogged)
    except (NoBodyError, RecursionError):
        return True
    return unlogged is None


def attributes_of(holder: object) -> dict[str, Any]:
    """Return the instance attributes, including slots."""
    state = object.__getstate__(holder)
    in_slots = state[1] if isinstance(state, tuple) else {}
    return {**getattr(holder, "__dict__", {}), **in_slots}


def fragments_in(clients: Iterable[Any]) -> frozenset[str]:
    """Return the substrings to mask for every possible secret in these clients."""
    texts = {text[:_LONGEST_TEXT] for client in clients for text in _held_by(client) if len(text) >= _SHORTEST_SECRET}
    return frozenset(text[at : at + _FRAGMENT] for text in texts for at in range(max(len(text) - _FRAGMENT, 0) + 1))


def _held_by(client: object) -> Iterator[str]:
    """Yield the strings in a client's direct attributes, and nested strings that have a secret-like name.

    An object without public methods is treated as a data record, and all of its strings are yielded.
    """
    has_methods = any(callable(getattr(type(client), name, None)) for name in dir(type(client)) if name[0] != "_")
    pending = deque([(client, not has_methods)])
    for _ in range(_MOST_PARTS):
        if not pending:
            return
        value, is_wanted = pending.popleft()
        if isinstance(value, str | bytes) or type(value) is int:
            if is_wanted:
                yield value.decode(errors="replace") if isinstance(value, bytes) else str(value)
            continue
        with suppress(Exception):  # a lazy object may raise anything
            for name, part in islice(_named_parts(value), _MOST_PARTS):
                is_own_text = value is client and isinstance(part, str | bytes | int | tuple)
                pending.append((part, is_wanted or is_own_text or is_secret_name(str(name))))


def _named_parts(value: Any) -> Iterable[tuple[object, Any]]:
    if isinstance(value, type | ModuleType):
        return ()
    if is_secret(value):
        return [("secret", value.get_secret_value())]
    if isinstance(value, Mapping):
        return value.items()
    if isinstance(value, list | tuple):
        return enumerate(value)
    constants = {name: part for name, part in vars(type(value)).items() if type(part) is str and is_secret_name(name)}
    return (constants | attributes_of(value)).items()


def harmless_headers(headers: Any) -> dict[str, str]:
    """Keep only the headers that error handlers may need. Any other could carry a session token."""
    return {str(name): str(value) for name, value in headers.items() if _HARMLESS_HEADER.fullmatch(str(name))}


@dataclass(frozen=True)
class Mask:
    """Masks what looks like a credential, and the `fragments` of unlogged clients."""

    fragments: frozenset[str] = frozenset()
    keeps: KeptText = "all"
    headers: Any = None
    """The response's headers object. It is matched by identity, since an SDK may store it under any name."""

    def apply(self, value: Any, name: str = "") -> Any:
        """Return a masked copy of the value of field `name`. Custom objects are returned unchanged."""
        is_headers_argument = value is self.headers and value is not None and not name
        if type(value) is dict or is_headers_argument:
            is_headers = value is self.headers or name.lower().endswith("headers")
            items = harmless_headers(value) if is_headers else value
            return {self._without_fragments(key): self.apply(item, str(key)) for key, item in items.items()}
        if type(value) in (list, tuple, set, frozenset):
            return type(value)(self.apply(item, name) for item in value)
        if isinstance(value, bytes | bytearray):
            return self.apply(value.decode(errors="replace"), name).encode()
        if type(value) is str:
            return _MASK if is_secret_name(name) else self._of_text(value)
        return self._without_fragments(value)

    def _of_text(self, text: str) -> str:
        """Mask a string. JSON is masked field by field, so that it stays valid."""
        if text.lstrip().startswith(("{", "[")):
            with suppress(ValueError, RecursionError):
                parsed = json.loads(text)
                masked = self.apply(parsed)
                return text if masked == parsed else json.dumps(masked)
        if self.keeps == "codes" and not _CODE.fullmatch(text):
            return _MASK
        text = self._without_fragments(without_credentials(text))
        if self.keeps == "words":
            return re.sub(r"\S+", lambda word: word[0] if _WORD.fullmatch(word[0]) else _MASK, text)
        return text

    def _without_fragments(self, value: Any) -> Any:
        if not self.fragments or type(value) not in (str, int):
            return value
        text = str(value)
        hidden = set[int]()
        for length in range(_SHORTEST_SECRET, _FRAGMENT + 1):
            for at in range(len(text)):
                if text[at : at + length] in self.fragments:
                    hidden.update(range(at, at + length))
        if not hidden:
            return value
        runs = groupby(range(len(text)), hidden.__contains__)
        return "".join(_MASK if is_hidden else "".join(text[at] for at in run) for is_hidden, run in runs)
