"""Makes the mark of a fenced method's object for the log, because equal calls on two objects are two calls."""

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
    """A text for an object that is the same in each process: its id, or else a digest of its public texts.

    Most numbers are left out, because a call often changes them: a balance, a counter.
    """
    kind = type(owner).__qualname__
    for name in _IDS:
        with suppress(Exception):  # a property may raise anything
            value = getattr(owner, name)
            if isinstance(value, str | int | UUID):
                return f"{_BY_ID}{kind} {value}"[:200]
    return f"{kind} {sha256(json.dumps(texts_of(owner), sort_keys=True).encode()).hexdigest()[:16]}"


def is_by_texts(mark: str | None) -> bool:
    """Whether a mark belongs to an object without an id. Its texts may change, so another mark proves nothing."""
    return mark is not None and not mark.startswith(_BY_ID)


def id_in(mark: str | None) -> str | None:
    """The id in a mark, without the name of the class."""
    if mark is None or is_by_texts(mark):
        return None
    return mark.removeprefix(_BY_ID).partition(" ")[2]


def texts_of(owner: Any) -> dict[str, str]:
    """The public texts of an object, and the numbers that name it."""
    texts = {}
    for name in (*getattr(owner, "__dict__", ()), *getattr(type(owner), "__slots__", ())):
        if _PRIVATE.search(name):
            continue
        value = getattr(owner, name, None)
        if isinstance(value, str | UUID) or (isinstance(value, int) and _NAMES_A_THING.search(name)):
            texts[name] = str(value)
    return texts
