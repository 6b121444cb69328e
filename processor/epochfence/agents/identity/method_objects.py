"""Identify the instance that a fenced method is called on.

`alice.charge(5)` and `bob.charge(5)` are different calls, so the log stores a *tag* for `self` that is stable across
processes: "id Account 7" if the instance has an id, otherwise "Account <digest of its attributes>".
"""

import json
import re
from contextlib import suppress
from hashlib import sha256
from typing import Any
from uuid import UUID

_IDS = ("pk", "id", "uuid")
_BY_ID = "id "
_PRIVATE = re.compile(r"^_|password|secret|token|key", re.IGNORECASE)
_NAMES_A_THING = re.compile(r"(^|_)(id|no|nr|number|index|code|account|tenant)$", re.IGNORECASE)


def mark_of(owner: Any) -> str:
    kind = type(owner).__qualname__
    for name in _IDS:
        with suppress(Exception):  # a property may raise anything
            value = getattr(owner, name)
            if isinstance(value, str | int | UUID):
                return f"{_BY_ID}{kind} {value}"[:200]
    return f"{kind} {sha256(json.dumps(texts_of(owner), sort_keys=True).encode()).hexdigest()[:16]}"


def is_by_texts(mark: str | None) -> bool:
    """Return whether the tag is a digest. Attributes can change, so different digests may be the same instance."""
    return mark is not None and not mark.startswith(_BY_ID)


def id_in(mark: str | None) -> str | None:
    if mark is None or is_by_texts(mark):
        return None
    return mark.removeprefix(_BY_ID).partition(" ")[2]


def texts_of(owner: Any) -> dict[str, str]:
    """Return the public string attributes and id-like integers. Other numbers, such as balances, change too often."""
    texts = {}
    for name in (*getattr(owner, "__dict__", ()), *getattr(type(owner), "__slots__", ())):
        if _PRIVATE.search(name):
            continue
        value = getattr(owner, name, None)
        if isinstance(value, str | UUID) or (isinstance(value, int) and _NAMES_A_THING.search(name)):
            texts[name] = str(value)
    return texts
