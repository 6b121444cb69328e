"""Mask credentials in an exception's arguments and attributes before they are logged, preserving their structure.

A tool takes an SDK client as an `unlogged` argument, but its error echoes the client's API key. The client's possible
secrets are cut into short, overlapping *fragments*. `Mask` hides them, and all that looks or is named like a secret.
"""

import json
import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from itertools import groupby, islice
from numbers import Number
from types import ModuleType
from typing import Any, Literal
from uuid import UUID

from epochfence.agents.values.classes import is_secret
from epochfence.agents.values.serialization import pack_value
from epochfence.clients.bodies import NoBodyError
from epochfence.text.secret_masking import is_secret_name, mask_credentials

_MASK = "***"
_SAFE_HEADER = re.compile(r"content-type|retry-after|etag|status|.*rate-?limit.*|.*request-?id", re.IGNORECASE)
_ERROR_CODE = re.compile(r"[A-Za-z_.]{0,48}|\d[\dA-Z]{1,4}")
"""As in `card_declined`, `ConditionalCheckFailedException` and `23505`."""
_ORDINARY_WORD = re.compile(r"\W{0,4}(?:[A-Z]?[a-z_.'-]{0,48}|[A-Z_]{1,48}|\d\d?)\W{0,4}")
_NUMERIC_TYPES = (int, float, Decimal, UUID)
_TOKEN_MEASURE = re.compile(r"(?i:tokens|(?<![a-z])(per|first)[_-]token)$|(Per|First)Token$")
_STATUS_FIELD = re.compile(
    r"status|reason|type|amount|currency|(error|decline|status)_?code|expires_?(at|in)", re.IGNORECASE
)
"""Handlers of a replayed error branch on these, as in `body["authorization"]["status"]`."""
_MIN_SECRET_LENGTH = 4
_FRAGMENT_LENGTH = 8
"""Errors may truncate a secret, so any substring of this length is masked."""
_MAX_VISITED = 2_000
_MAX_TEXT_LENGTH = 4_000

TextPolicy = Literal["all", "words", "codes"]
"""What stays unmasked, from the most to the least trusted source: all text, ordinary words, or only error codes."""


def is_client(argument: Any) -> bool:
    """Return whether an argument is an unserializable object rather than data. None counts, as it holds no data."""
    if isinstance(argument, Collection | Iterator | Number):
        return False
    try:
        pack_value(argument)
    except (NoBodyError, RecursionError):
        return True
    return argument is None


def get_attributes(instance: object) -> dict[str, Any]:
    """Return the instance attributes, including slots."""
    state = object.__getstate__(instance)
    slot_values = state[1] if isinstance(state, tuple) else {}
    return {**getattr(instance, "__dict__", {}), **slot_values}


def collect_secret_fragments(clients: Iterable[Any]) -> frozenset[str]:
    secrets = (text for client in clients for text in _iter_possible_secrets(client))
    texts = {text[:_MAX_TEXT_LENGTH] for text in secrets if len(text) >= _MIN_SECRET_LENGTH}
    return frozenset(
        text[index : index + _FRAGMENT_LENGTH]
        for text in texts
        for index in range(max(len(text) - _FRAGMENT_LENGTH, 0) + 1)
    )


def _iter_possible_secrets(client: object) -> Iterator[str]:
    """Yield the strings in a client's direct attributes, and nested strings that have a secret-like name.

    An object without public methods is treated as a data record, and all of its strings are yielded.
    """
    has_methods = any(callable(getattr(type(client), name, None)) for name in dir(type(client)) if name[0] != "_")
    pending = deque([(client, not has_methods)])
    for _ in range(_MAX_VISITED):
        if not pending:
            return
        value, is_sensitive = pending.popleft()
        if isinstance(value, str | bytes) or type(value) in _NUMERIC_TYPES:
            if is_sensitive:
                yield value.decode(errors="replace") if isinstance(value, bytes) else str(value)
            continue
        with suppress(Exception):  # a lazy object may raise anything
            for name, child in islice(_get_children(value), _MAX_VISITED):
                is_direct_attribute = value is client and isinstance(child, str | bytes | int | tuple)
                pending.append((child, is_sensitive or is_direct_attribute or is_secret_name(str(name))))


def _get_children(value: Any) -> Iterable[tuple[object, Any]]:
    if isinstance(value, type | ModuleType):
        return ()
    if is_secret(value):
        return [("secret", value.get_secret_value())]
    if isinstance(value, Mapping):
        return value.items()
    if isinstance(value, list | tuple | set | frozenset):
        return enumerate(value)
    constants = {name: text for name, text in vars(type(value)).items() if type(text) is str and is_secret_name(name)}
    return (constants | get_attributes(value)).items()


def filter_safe_headers(headers: Any) -> dict[str, str]:
    """Keep only the headers that error handlers may need. Any other could carry a session token."""
    return {str(name): str(value) for name, value in headers.items() if _SAFE_HEADER.fullmatch(str(name))}


def _inherit_name(parent: str, key: object, item: object) -> str:
    """Return the name by which to judge a dict's item. Under a secret name, all but status fields are secret."""
    if isinstance(item, str | Number) and _STATUS_FIELD.fullmatch(str(key)):
        return str(key)
    return parent if is_secret_name(parent) and not is_secret_name(str(key)) else str(key)


@dataclass(frozen=True)
class Mask:
    fragments: frozenset[str] = frozenset()
    text_policy: TextPolicy = "all"
    headers: Any = None
    """The response's headers object. It is matched by identity, since an SDK may store it under any name."""

    def apply(self, value: Any, name: str = "") -> Any:
        """Return a masked copy of the value of field `name`. Custom objects are returned unchanged."""
        if self._is_headers(value, name):
            value = filter_safe_headers(value)
        if type(value) is dict:
            return {
                self._mask_fragments(key): self.apply(item, _inherit_name(name, key, item))
                for key, item in value.items()
            }
        if type(value) in (list, tuple, set, frozenset):
            return type(value)(self.apply(item, name) for item in value)
        if isinstance(value, bytes | bytearray):
            return self.apply(value.decode(errors="replace"), name).encode()
        if type(value) is str:
            return _MASK if is_secret_name(name) else self._mask_text(value)
        if type(value) in _NUMERIC_TYPES and is_secret_name(name) and not _TOKEN_MEASURE.search(name):
            return _MASK
        return self._mask_fragments(value)

    def _is_headers(self, value: Any, name: str) -> bool:
        if type(value) is dict:
            return value is self.headers or name.lower().endswith("headers")
        is_positional_argument = not name
        return is_positional_argument and value is not None and value is self.headers

    def _mask_text(self, text: str) -> str:
        """Mask a string. JSON is masked field by field, so that it stays valid."""
        if text.lstrip().startswith(("{", "[")):
            with suppress(ValueError, RecursionError):
                parsed = json.loads(text)
                masked = self.apply(parsed)
                return text if masked == parsed else json.dumps(masked)
        if self.text_policy == "codes" and not _ERROR_CODE.fullmatch(text):
            return _MASK
        text = self._mask_fragments(mask_credentials(text))
        if self.text_policy == "words":
            return re.sub(r"\S+", lambda word: word[0] if _ORDINARY_WORD.fullmatch(word[0]) else _MASK, text)
        return text

    def _mask_fragments(self, value: Any) -> Any:
        if not self.fragments or type(value) not in (str, *_NUMERIC_TYPES):
            return value
        text = str(value)
        masked_indexes = set[int]()
        for length in range(_MIN_SECRET_LENGTH, _FRAGMENT_LENGTH + 1):
            for index in range(len(text)):
                if text[index : index + length] in self.fragments:
                    masked_indexes.update(range(index, index + length))
        if not masked_indexes:
            return value
        runs = groupby(range(len(text)), masked_indexes.__contains__)
        return "".join(_MASK if is_masked else "".join(text[index] for index in run) for is_masked, run in runs)
