"""Hash the images and files in a user message, to recognize the message when it is resent.

Anything that can vary between sends is ignored: order, per-request options, URL signatures and generated ids.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Any

_PER_REQUEST_FIELDS = frozenset({"cache_control", "detail"})
_SIGNED_URL = re.compile(r"(https?://[^?]*)\?(?:.*[&-])?(?:signature|sig|token)=", re.IGNORECASE)
_GENERATED_ID = re.compile(r"lc_[0-9a-f-]{36}")
"""LangChain gives each new content block such an id."""


def hash_attachments(parts: Sequence[Any]) -> str:
    """Return a digest of content blocks (dicts or SDK objects), or "" if there are none."""
    if not parts:
        return ""
    digests = sorted(sha256(value).digest() for value in _iter_stable_values(parts))
    return sha256(b"".join(digests)).hexdigest()


def _iter_stable_values(part: Any) -> Iterator[bytes]:
    if isinstance(part, bytes):
        yield part
    elif isinstance(part, str):
        signed = _SIGNED_URL.match(part)
        if not _GENERATED_ID.fullmatch(part):
            yield (signed[1] if signed else part).encode(errors="replace")
    elif isinstance(part, Sequence):
        for item in part:
            yield from _iter_stable_values(item)
    else:
        fields = part if isinstance(part, Mapping) else getattr(part, "__dict__", {})
        for name, value in fields.items():
            if name not in _PER_REQUEST_FIELDS and not str(name).startswith("_"):
                yield from _iter_stable_values(value)
