"""The text of a key, and digests of values that must not reach the log."""

import hashlib
from collections.abc import Mapping, Set
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from typing import Any

from epochfence.agents.values import is_secret, parts_of
from epochfence.errors import UsageError

SECRET = "secret-"
"""Begins the text of a key that is a digest."""


def slow_digest(text: str, salt: str) -> str:
    """A digest that takes about 10 ms, so that a card's number cannot be found by trying all in a short time."""
    encoded = text.encode(errors="surrogatepass")
    return hashlib.scrypt(encoded, salt=salt.encode(), n=4096, r=8, p=1, dklen=16).hex()


def key_text(key: Any, tool: str, hidden: tuple[str, ...] = ()) -> str:
    """One text for keys that are equal in Python. It is `str(key)` for texts, whole numbers and their tuples.

    A key with a secret, or with one of the `hidden` texts in it, gives a digest. Raises UsageError for an object whose
    text is its address.
    """
    secrets: list[object] = []
    try:
        text = _text(key, secrets, is_part=False)
    except TypeError as error:
        raise UsageError(f"{tool}: its key contains a {error}, which is different in each process") from None
    return SECRET + slow_digest(text, tool) if secrets or any(one in text for one in hidden) else text


def _text(key: Any, secrets: list[object], *, is_part: bool = True) -> str:
    if is_secret(key):
        secrets.append(key)
        return _text(key.get_secret_value(), secrets, is_part=is_part)
    if isinstance(key, Enum) and isinstance(key, str | int):
        key = key.value
    if isinstance(key, int | float | Decimal | Fraction):
        return _number(key)
    if isinstance(key, Mapping):
        return "{" + ", ".join(sorted(f"{_text(name, secrets)}: {_text(key[name], secrets)}" for name in key)) + "}"
    if isinstance(key, Set):
        return "{" + ", ".join(sorted(_text(item, secrets) for item in key)) + "}"
    if isinstance(key, list | tuple):
        items = ", ".join(_text(item, secrets) for item in key)
        return f"[{items}]" if isinstance(key, list) else f"({items}{',' if len(key) == 1 else ''})"
    if (parts := parts_of(key)) is not None:
        return type(key).__name__ + _text(parts, secrets)
    if isinstance(key, datetime) and key.utcoffset() is not None:
        key = key.astimezone(UTC)
    text = repr(key) if is_part else str(key)
    if not isinstance(key, str | bytes) and " at 0x" in text:
        raise TypeError(type(key).__name__)
    return text


def _number(number: int | float | Decimal | Fraction) -> str:
    try:
        exact = Fraction(number)
    except (ValueError, OverflowError):  # NaN, infinity
        return str(float(number))
    if exact.denominator == 1:
        return str(exact.numerator)
    if isinstance(number, Decimal):
        return f"{number:f}".rstrip("0")
    return repr(float(number)) if Fraction(float(number)) == exact else str(exact)
