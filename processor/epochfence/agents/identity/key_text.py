"""Format a business key as a canonical string, from which the call_id is derived.

Equal keys must give the same string in every process: sets and dicts are sorted, 5.0 becomes "5", and aware datetimes
become UTC. A key that contains a secret is replaced by its scrypt digest.
"""

import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from itertools import combinations
from typing import Any

from epochfence.agents.values.classes import get_field_values, has_default_value, is_secret
from epochfence.errors import UsageError

SECRET_PREFIX = "secret-"
_MAX_EXHAUSTIVE_FIELDS = 3
_MAX_NEW_FIELDS = 16
_TOP_LEVEL = ""

KeyField = tuple[str, str]
"""(class name, field name). The class name is _TOP_LEVEL for an entry of a key that is itself a dict."""


Digests = dict[tuple[str, str], str]
PRECOMPUTED_DIGESTS: ContextVar[Digests] = ContextVar("epochfence_known_digests")
"""Digests that a worker thread computed for the current call, by (text, salt)."""


def slow_digest(text: str, salt: str) -> str:
    """Hash with scrypt (about 10 ms), to slow down brute-forcing of short secrets such as card numbers."""
    with suppress(LookupError):
        return PRECOMPUTED_DIGESTS.get()[text, salt]
    encoded = text.encode(errors="surrogatepass")
    return hashlib.scrypt(encoded, salt=salt.encode(), n=4096, r=8, p=1, dklen=16).hex()


def format_key(key: Any, tool: str, secrets: tuple[str, ...] = (), excluded: Collection[KeyField] = ()) -> str:
    """Return the key's canonical string. For strings, integers and tuples of them, this is `str(key)`.

    Return a digest if the key contains a Pydantic secret or any of `secrets`. Raises UsageError if it contains an
    object whose repr is a memory address.
    """
    formatter = _KeyFormatter(excluded)
    if isinstance(key, Mapping) and excluded:
        key = {name: value for name, value in key.items() if (_TOP_LEVEL, name) not in excluded}
    try:
        text = formatter.format(key, is_nested=False)
    except TypeError as error:
        raise UsageError(
            f"{tool}: its key contains a {error}, which is different in each process. Build the key from strings and "
            "numbers"
        ) from None
    if formatter.saw_secret or any(secret in text for secret in secrets):
        return SECRET_PREFIX + slow_digest(text, tool)
    return text


def list_former_key_texts(key: Any, tool: str, secrets: tuple[str, ...], optional_names: Sequence[str]) -> list[str]:
    """Return the strings that the key may have had before a deploy added optional fields to it.

    Any field that has its default value may be new; for a dict key, `optional_names` lists them. Each candidate costs a
    log query, so all subsets are tried only for up to three fields. Beyond that, only single fields and suffixes are.
    """
    is_default: dict[KeyField, bool] = {(_TOP_LEVEL, name): True for name in optional_names}
    for field, has_default in _iter_fields(key):
        is_default[field] = has_default and is_default.get(field, True)
    optional = [field for field in is_default if is_default[field]][-_MAX_NEW_FIELDS:]
    sizes = range(1, len(optional) + 1)
    if len(optional) <= _MAX_EXHAUSTIVE_FIELDS:
        subsets = [fields for size in sizes for fields in combinations(optional, size)]
    else:
        subsets = [*combinations(optional, 1), *(tuple(optional[-size:]) for size in sizes[1:])]
    return [format_key(key, tool, secrets, fields) for fields in subsets]


def _iter_fields(key: Any) -> Iterator[tuple[KeyField, bool]]:
    """Yield (field, whether it has its default value) for every object in the key."""
    if isinstance(key, Mapping):
        key = list(key.values())
    if isinstance(key, list | tuple | Set):
        for item in key:
            yield from _iter_fields(item)
        return
    for name, value in (get_field_values(key) or {}).items():
        yield (type(key).__name__, name), has_default_value(key, name)
        yield from _iter_fields(value)


class _KeyFormatter:
    def __init__(self, excluded: Collection[KeyField]) -> None:
        self._excluded = excluded
        self.saw_secret = False

    def format(self, key: Any, *, is_nested: bool = True) -> str:
        if is_secret(key):
            self.saw_secret = True
            return self.format(key.get_secret_value(), is_nested=is_nested)
        if isinstance(key, Enum) and isinstance(key, str | int):
            key = key.value
        if isinstance(key, int | float | Decimal | Fraction):
            return _format_number(key)
        if isinstance(key, Mapping | Set | list | tuple):
            return self._format_container(key)
        fields = get_field_values(key)
        if fields is not None:
            class_name = type(key).__name__
            included = {name: value for name, value in fields.items() if (class_name, name) not in self._excluded}
            return class_name + self.format(included)
        if isinstance(key, datetime) and key.utcoffset() is not None:
            key = key.astimezone(UTC)
        text = repr(key) if is_nested else str(key)
        if not isinstance(key, str | bytes) and " at 0x" in text:
            raise TypeError(type(key).__name__)
        return text

    def _format_container(self, key: Any) -> str:
        if isinstance(key, Mapping):
            return "{" + ", ".join(sorted(f"{self.format(name)}: {self.format(key[name])}" for name in key)) + "}"
        if isinstance(key, Set):
            return "{" + ", ".join(sorted(map(self.format, key))) + "}"
        items = ", ".join(map(self.format, key))
        if isinstance(key, list):
            return f"[{items}]"
        return f"({items},)" if len(key) == 1 else f"({items})"


def _format_number(number: int | float | Decimal | Fraction) -> str:
    try:
        exact = Fraction(number)
    except (ValueError, OverflowError):  # NaN, infinity
        return str(float(number))
    if exact.denominator == 1:
        return str(exact.numerator)
    if isinstance(number, Decimal):
        return f"{number:f}".rstrip("0")
    if Fraction(float(number)) == exact:
        return repr(float(number))
    return str(exact)
