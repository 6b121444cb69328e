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
from typing import Any, NamedTuple

from epochfence.system.threads import in_thread
from epochfence.wire.jsonl import canonical_json

REMEMBER_S = 40 * 24 * 3600
"""Time until a file without a note is deleted. It is longer than a compensator remembers its keys."""
_SMALL_BYTES = 10_000
_TOO_LARGE = b" " * (_SMALL_BYTES + 1)
_WHOLE = "epochfence/whole"
"""The key for the digest of the whole body, in a body that stands for it."""


class _BodyNote(NamedTuple):
    """A file that says which call of which log has a body. `noted_s` is in seconds since 1970."""

    noted_s: float
    path: Path
    log_id: str
    call_id: str


class Bodies:
    """The bodies of one daemon. For a body in a file, the log gets its digest and its small parts."""

    def __init__(self, folder: Path, max_bytes: int, log_id: str = "") -> None:
        folder.mkdir(exist_ok=True, mode=0o700)
        self._folder = folder
        self._max_bytes = max_bytes
        self._log_id = log_id
        self._lock = threading.Lock()
        """A new call may store a body while its file is deleted."""

    async def note_call(self, call_id: str, *bodies: bytes | None) -> None:
        """Write a note that ties the file of each body to this call. `bodies` are results of `for_log`."""
        for body in bodies:
            if body and _WHOLE.encode() in body and _is_digest(digest := json.loads(body).get(_WHOLE)):
                note = self._folder / f"{digest}.{hashlib.sha256(call_id.encode()).hexdigest()[:16]}"
                with suppress(OSError):  # the call must go on. Without a note the file ends later
                    await in_thread(note.write_text, json.dumps([self._log_id, call_id]))

    async def delete_forgotten(
        self, is_unfinished: Callable[[str], bool], is_remembered: Callable[[str], Awaitable[bool]]
    ) -> None:
        """Delete the files of the calls that the log has forgotten.

        `is_remembered` asks the log, which costs an event. A log forgets its finished calls in their order, so this
        stops at the first call that is remembered.
        """
        for noted_s, note, log_id, call_id in await in_thread(self._read_notes):
            if is_unfinished(call_id) or (log_id != self._log_id and noted_s > time.time() - REMEMBER_S):
                continue  # the config may return to the other log
            if await is_remembered(call_id):
                break
            await in_thread(self._delete, note, noted_s)

    def _read_notes(self) -> list[_BodyNote]:
        """The notes in the folder, oldest first. This also deletes old files that no note names."""
        notes = []
        for note in self._folder.glob("*.*"):
            with suppress(ValueError, TypeError):  # a killed daemon has left it empty
                log_id, call_id = json.loads(note.read_bytes())
                notes.append(_BodyNote(note.stat().st_mtime, note, log_id, call_id))
        noted = {note.path.stem for note in notes}
        with self._lock:
            for file in self._folder.iterdir():
                if file.stem not in noted and file.stat().st_mtime < time.time() - REMEMBER_S:
                    file.unlink()
        return sorted(notes)

    def _delete(self, note: Path, noted_s: float) -> None:
        """Delete a note, and its body's file if no other note names it. A file written after `noted_s` stays."""
        file = note.with_suffix("")
        with self._lock, suppress(FileNotFoundError):
            if note.stat().st_mtime > noted_s:
                return  # a new call has this call_id
            is_last = list(self._folder.glob(f"{file.name}.*")) == [note]
            if is_last and file.exists() and file.stat().st_mtime <= noted_s:
                file.unlink()
            note.unlink()

    async def for_log(self, body: dict[str, Any], share: int = 1) -> bytes:
        """The bytes that the log gets for a body: its canonical JSON, or a stand-in for a file that holds it.

        A body goes into a file if it is too large, or has no canonical JSON, for instance with half a surrogate pair.
        So does one that would be read as a stand-in. With `share=6` it may take only a sixth of the log's limit.
        """
        text = as_canonical(body)
        if text is not None and len(text) * share <= self._max_bytes and _WHOLE not in body:
            return text
        return await in_thread(self._store_in_file, body)

    def _store_in_file(self, body: dict[str, Any]) -> bytes:
        """Write a body into a file. Returns its stand-in for the log: its small parts and the file's digest."""
        whole = json.dumps(body).encode()
        digest = hashlib.sha256(whole).hexdigest()
        file = self._folder / digest
        with self._lock:
            if file.exists() and file.stat().st_size == len(whole):
                file.touch()  # other calls may need it, and a write that fails would truncate it
            else:
                file.write_bytes(whole)
        small = _small_parts(body)
        if "content" in body and "content" not in small:
            words = "The result does not fit into the log. It lies on the machine that made the call."
            small["content"] = [{"type": "text", "text": words}]
        return canonical_json({**small, _WHOLE: digest}).encode()

    def whole(self, text: bytes | None) -> dict[str, Any]:
        """The body for these bytes of the log, from its file if it has one. Without that file, only its small parts."""
        body = json.loads(text or b"{}")
        digest = body.pop(_WHOLE, None)
        if _is_digest(digest) and (self._folder / digest).exists():
            body = json.loads((self._folder / digest).read_bytes())
        return body if isinstance(body, dict) else {}


def _is_digest(value: object) -> bool:
    """Whether a value has the form of a SHA-256 digest, and so is safe as the name of a file."""
    return isinstance(value, str) and len(value) == 64 and value.isalnum()


def _small_parts(body: dict[str, Any]) -> dict[str, Any]:
    """The body without the values that are too large for its stand-in, at any depth."""
    parts = {name: _small_parts(value) if isinstance(value, dict) else value for name, value in body.items()}
    return {name: value for name, value in parts.items() if len(as_canonical(value) or _TOO_LARGE) <= _SMALL_BYTES}


def as_canonical(value: Any) -> bytes | None:
    """The value as canonical JSON. None if it has none, for instance for an infinite number."""
    try:
        return canonical_json(value).encode()
    except ValueError:
        return None
