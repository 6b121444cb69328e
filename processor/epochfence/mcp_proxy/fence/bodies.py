"""Turns arguments and answers into bodies for the log. A body that is too large for it is stored in a file.

The file has the name of its digest. Beside it, a *note* `DIGEST.HASH` names each call that has this body. A file is
deleted when the log has forgotten all of these calls.
"""

import hashlib
import json
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from epochfence.system.threads import in_thread
from epochfence.wire.jsonl import canonical_json

REMEMBER_S = 40 * 24 * 3600
"""Time until a file without a note is deleted. It is longer than a compensator remembers its keys."""
_SMALL_BYTES = 10_000
_TOO_LARGE = b" " * (_SMALL_BYTES + 1)
_WHOLE = "epochfence/whole"
"""The key for the digest of the whole body, in a body that stands for it."""


class Bodies:
    """The bodies of one keeper. For a body in a file, the log gets its digest and its small parts."""

    def __init__(self, folder: Path, max_bytes: int, log_id: str = "") -> None:
        folder.mkdir(exist_ok=True, mode=0o700)
        self._folder = folder
        self._max_bytes = max_bytes
        self._log_id = log_id
        self._lock = threading.Lock()
        """A new call may store a body while its file is deleted."""

    async def note_call(self, call_id: str, *bodies: bytes | None) -> None:
        """Let the files of these results of `for_log` end with this call."""
        for body in bodies:
            if body and _WHOLE.encode() in body and _is_digest(digest := json.loads(body).get(_WHOLE)):
                note = self._folder / f"{digest}.{hashlib.sha256(call_id.encode()).hexdigest()[:16]}"
                with suppress(OSError):  # the call must go on. Without a note the file ends later
                    await in_thread(note.write_text, json.dumps([self._log_id, call_id]))

    async def delete_forgotten(
        self, is_unfinished: Callable[[str], bool], is_remembered: Callable[[str], Awaitable[bool]]
    ) -> None:
        """Delete the files of forgotten calls. A log forgets its finished calls in their order, and each question is an
        event. So this stops at the first call that is remembered."""
        for noted_s, note, log_id, call_id in await in_thread(self._notes):
            if is_unfinished(call_id) or (log_id != self._log_id and noted_s > time.time() - REMEMBER_S):
                continue  # the config may return to the other log
            if await is_remembered(call_id):
                break
            await in_thread(self._delete, note, noted_s)

    def _notes(self) -> list[tuple[float, Path, str, str]]:
        """(time, path, log, call_id) of the notes, oldest first. This also deletes old files without one."""
        notes = []
        for note in self._folder.glob("*.*"):
            with suppress(ValueError, TypeError):  # a killed keeper has left it empty
                log_id, call_id = json.loads(note.read_bytes())
                notes.append((note.stat().st_mtime, note, log_id, call_id))
        noted = {note.stem for _, note, _, _ in notes}
        with self._lock:
            for file in self._folder.iterdir():
                if file.stem not in noted and file.stat().st_mtime < time.time() - REMEMBER_S:
                    file.unlink()
        return sorted(notes)

    def _delete(self, note: Path, noted_s: float) -> None:
        file = note.with_suffix("")
        with self._lock, suppress(FileNotFoundError):
            if note.stat().st_mtime > noted_s:
                return  # a new call has this call_id
            is_last = list(self._folder.glob(f"{file.name}.*")) == [note]
            if is_last and file.exists() and file.stat().st_mtime <= noted_s:
                file.unlink()
            note.unlink()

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
        with self._lock:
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
        if isinstance(body, dict):
            return body
        return {}


def _is_digest(value: object) -> bool:
    return isinstance(value, str) and len(value) == 64 and value.isalnum()


def _small_parts(body: dict[str, Any]) -> dict[str, Any]:
    parts = {name: _small_parts(value) if isinstance(value, dict) else value for name, value in body.items()}
    return {name: value for name, value in parts.items() if len(as_canonical(value) or _TOO_LARGE) <= _SMALL_BYTES}


def as_canonical(value: Any) -> bytes | None:
    """The value as canonical JSON. None if it has none, for instance for an infinite number."""
    try:
        return canonical_json(value).encode()
    except ValueError:
        return None
