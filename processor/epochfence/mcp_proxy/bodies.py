"""Turns arguments and answers into bodies for the log. A body that is too large for it is stored in a file."""

import hashlib
import json
import time
from pathlib import Path
from typing import Any

from epochfence.clients.threads import in_thread
from epochfence.wire.jsonl import canonical_json

REMEMBER_S = 40 * 24 * 3600
"""Time until a file is deleted. It is longer than a compensator remembers its keys."""
_SMALL_BYTES = 10_000
_TOO_LARGE = b" " * (_SMALL_BYTES + 1)
_WHOLE = "epochfence/whole"
"""The key for the digest of the whole body, in a body that stands for it."""


class Bodies:
    """The bodies of one keeper. For a body in a file, the log gets its digest and its small parts."""

    def __init__(self, folder: Path, max_bytes: int) -> None:
        folder.mkdir(exist_ok=True, mode=0o700)
        self._folder, self._max_bytes = folder, max_bytes
        for file in folder.iterdir():
            if file.stat().st_mtime < time.time() - REMEMBER_S:
                file.unlink()

    async def for_log(self, body: dict[str, Any], share: int = 1) -> bytes:
        """The body for the log. A body without canonical JSON, for instance with half a surrogate pair, is stored in a
        file too. `share`: the body may take only this part of the room, such as a sixth."""
        text = as_canonical(body)
        if text is not None and len(text) * share <= self._max_bytes:
            return text
        return await in_thread(self._stored, body)

    def _stored(self, body: dict[str, Any]) -> bytes:
        whole = json.dumps(body).encode()
        digest = hashlib.sha256(whole).hexdigest()
        (self._folder / digest).write_bytes(whole)
        small = _small_parts(body)
        if "content" in body and "content" not in small:
            words = "The result does not fit into the log. It lies on the machine that made the call."
            small["content"] = [{"type": "text", "text": words}]
        return canonical_json({**small, _WHOLE: digest}).encode()

    def whole(self, text: bytes | None) -> dict[str, Any]:
        """The whole body. If the file is on another machine, only its small parts."""
        body = json.loads(text or b"{}")
        digest = body.pop(_WHOLE, None)
        if digest is not None and (self._folder / digest).exists():
            body = json.loads((self._folder / digest).read_bytes())
        return body if isinstance(body, dict) else {}


def _small_parts(body: dict[str, Any]) -> dict[str, Any]:
    parts = {name: _small_parts(value) if isinstance(value, dict) else value for name, value in body.items()}
    return {name: value for name, value in parts.items() if len(as_canonical(value) or _TOO_LARGE) <= _SMALL_BYTES}


def as_canonical(value: Any) -> bytes | None:
    """The value as canonical JSON. None if it has none, for instance for an infinite number."""
    try:
        return canonical_json(value).encode()
    except ValueError:
        return None
