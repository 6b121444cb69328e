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

from epochfence.agents.values.classes import has_its_default, is_secret, parts_of
from epochfence.errors import UsageError

SECRET = "secret-"
_MOST_IN_ANY_ORDER = 3
_MOST_NEW_FIELDS = 16
_THE_KEY_ITSELF = ""

Field = tuple[str, str]
"""(class name, field name). The class name is _TOP_LEVEL for an entry of a key that is itself a dict."""


Digests = dict[tuple[str, str], str]
KNOWN_DIGESTS: ContextVar[Digests] = ContextVar("epochfence_known_digests")
"""Digests that a worker thread computed for the current call, by (text, salt)."""


def slow_digest(text: str, salt: str) -> str:
    """Hash with scrypt (about 10 ms), to slow down brute-forcing of short secrets such as card numbers."""
    with suppress(LookupError):
        return KNOWN_DIGESTS.get()[text, salt]
    encoded = text.encode(errors="surrogatepass")
    return hashlib.scrypt(encoded, salt=salt.encode(), n=4096, r=8, p=1, dklen=16).hex()


def key_text(key: Any, tool: str, hidden: tuple[str, ...] = (), without: Collection[Field] = ()) -> str:
    """Return the key's canonical string. For strings, integers and tuples of them, this is `str(key)`.

    Return a digest if the key contains a Pydantic secret or any of `secrets`. Raises UsageError if it contains an
    object whose repr is a memory address.
    """
    writer = _Writer(without)
    if isinstance(key, Mapping) and without:
        key = {name: part for name, part in key.items() if (_THE_KEY_ITSELF, name) not in without}
    try:
        text = writer.text(key, is_part=False)
    except TypeError as error:
        raise UsageError(f"{tool}: its key contains a {error}, which is different in each process") from None
    if writer.has_met_secret or any(secret in text for secret in hidden):
        return SECRET + slow_digest(text, tool)
    return text


def earlier_key_texts(key: Any, tool: str, hidden: tuple[str, ...], optional_names: Sequence[str]) -> list[str]:
    """Return the strings that the key may have had before a deploy added optional fields to it.

    Any field that has its default value may be new; for a dict key, `optional_names` lists them. Each candidate costs a
    log query, so all subsets are tried only for up to three fields. Beyond that, only single fields and suffixes are.
    """
    is_default: dict[Field, bool] = {(_THE_KEY_ITSELF, name): True for name in optional_names}
    for field, has_default in _fields_in(key):
        is_default[field] = has_default and is_default.get(field, True)
    optional = [field for field in is_default if is_default[field]][-_MOST_NEW_FIELDS:]
    sizes = range(1, len(optional) + 1)
    if len(optional) <= _MOST_IN_ANY_ORDER:
        added = [fields for size in sizes for fields in combinations(optional, size)]
    else:
        added = [*combinations(optional, 1), *(tuple(optional[-size:]) for size in sizes[1:])]
    return [key_text(key, tool, hidden, fields) for fields in added]


def _fields_in(key: Any) -> Iterator[tuple[Field, bool]]:
    """Yield (field, whether it has its default value) for every object in the key."""
    if isinstance(key, Mapping):
        key = list(key.values())
    if isinstance(key, list | tuple | Set):
        for item in key:
            yield from _fields_in(item)
        return
    for name, part in (parts_of(key) or {}).items():
        yield (type(key).__name__, name), has_its_default(key, name)
        yield from _fields_in(part)


class _Writer:
    def __init__(self, without: Collection[Field]) -> None:
        self._without = without
        self.has_met_secret = False

    def text(self, key: Any, *, is_part: bool = True) -> str:
        if is_secret(key):
            self.has_met_secret = True
            return self.text(key.get_secret_value(), is_part=is_part)
        if isinstance(key, Enum) and isinstance(key, str | int):
            key = key.value
        if isinstance(key, int | float | Decimal | Fraction):
            return _number(key)
        if isinstance(key, Mapping | Set | list | tuple):
            return self._of_container(key)
        parts = parts_of(key)
        if parts is not None:
            kind = type(key).__name__
            return kind + self.text({name: part for name, part in parts.items() if (kind, name) not in self._without})
        if isinstance(key, datetime) and key.utcoffset() is not None:
            key = key.astimezone(UTC)
        text = repr(key) if is_part else str(key)
        if not isinstance(key, str | bytes) and " at 0x" in text:
            raise TypeError(type(key).__name__)
        return text

    def _of_container(self, key: Any) -> str:
        if isinstance(key, Mapping):
            return "{" + ", ".join(sorted(f"{self.text(name)}: {self.text(key[name])}" for name in key)) + "}"
        if isinstance(key, Set):
            return "{" + ", ".join(sorted(map(self.text, key))) + "}"
        items = ", ".join(map(self.text, key))
        if isinstance(key, list):
            return f"[{items}]"
        if len(key) == 1:
            return f"({items},)"
        return f"({items})"


def _number(number: int | float | Decimal | Fraction) -> str:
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
