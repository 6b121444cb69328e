"""Encodes call arguments and results (*bodies*) for the log, spilling oversized ones to local files.

For a spilled body, the log stores a *stub*: the body's small values and its digest. The directory holds:

- `DIGEST`: the complete body.
- `DIGEST.HASH`: one *reference* file for each call that uses the body, containing `[log_id, call_id]`.

A body file is deleted once all calls that reference it have expired from the log.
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
"""Longer than a compensator retains its idempotency keys."""
_SMALL_BYTES = 10_000
_TOO_LARGE = b" " * (_SMALL_BYTES + 1)
_WHOLE = "epochfence/whole"


class _BodyNote(NamedTuple):
    noted_s: float
    path: Path
    log_id: str
    call_id: str


class Bodies:
    def __init__(self, folder: Path, max_bytes: int, log_id: str = "") -> None:
        folder.mkdir(exist_ok=True, mode=0o700)
        self._folder = folder
        self._max_bytes = max_bytes
        self._log_id = log_id
        self._lock = threading.Lock()
        """Prevents a new call from reusing a body file while it is being deleted."""

    async def note_call(self, call_id: str, *bodies: bytes | None) -> None:
        """Record that a call uses these encoded bodies. Only stubs need a reference."""
        for body in bodies:
            if body and _WHOLE.encode() in body and _is_digest(digest := json.loads(body).get(_WHOLE)):
                note = self._folder / f"{digest}.{hashlib.sha256(call_id.encode()).hexdigest()[:16]}"
                # Never fail the call over this. An unreferenced file is deleted by age instead.
                with suppress(OSError):
                    await in_thread(note.write_text, json.dumps([self._log_id, call_id]))

    async def delete_forgotten(
        self, is_unfinished: Callable[[str], bool], is_remembered: Callable[[str], Awaitable[bool]]
    ) -> None:
        """Delete the files of calls that have expired from the log.

        Each `is_retained` query writes an event. Finished calls expire in order, so stop at the first retained one.
        """
        for noted_s, note, log_id, call_id in await in_thread(self._read_notes):
            # Keep recent files of another log, because the config may switch back to it.
            if is_unfinished(call_id) or (log_id != self._log_id and noted_s > time.time() - REMEMBER_S):
                continue
            if await is_remembered(call_id):
                break
            await in_thread(self._delete, note, noted_s)

    def _read_notes(self) -> list[_BodyNote]:
        """Return all references, oldest first, and delete old unreferenced files."""
        notes = []
        for note in self._folder.glob("*.*"):
            # A killed daemon may have left an empty file.
            with suppress(ValueError, TypeError):
                log_id, call_id = json.loads(note.read_bytes())
                notes.append(_BodyNote(note.stat().st_mtime, note, log_id, call_id))
        noted = {note.path.stem for note in notes}
        with self._lock:
            for file in self._folder.iterdir():
                if file.stem not in noted and file.stat().st_mtime < time.time() - REMEMBER_S:
                    file.unlink()
        return sorted(notes)

    def _delete(self, note: Path, noted_s: float) -> None:
        """Delete a reference, and its body if it was the last one. Files modified after `mtime_s` are kept."""
        file = note.with_suffix("")
        with self._lock, suppress(FileNotFoundError):
            if note.stat().st_mtime > noted_s:
                return  # a new call has this call_id
            is_last = list(self._folder.glob(f"{file.name}.*")) == [note]
            if is_last and file.exists() and file.stat().st_mtime <= noted_s:
                file.unlink()
            note.unlink()

    async def for_log(self, body: dict[str, Any], share: int = 1) -> bytes:
        """Return the body as canonical JSON, or store it in a file and return a stub.

        A body is spilled if its size times `expansion_factor` exceeds the log's limit, if it has no canonical JSON (a
        lone surrogate, for example), or if it would be mistaken for a stub.
        """
        text = as_canonical(body)
        if text is not None and len(text) * share <= self._max_bytes and _WHOLE not in body:
            return text
        return await in_thread(self._store_in_file, body)

    def _store_in_file(self, body: dict[str, Any]) -> bytes:
        """Write the body to its file, and return the stub."""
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
        """Decode a body, loading its file if it was spilled. If the file is missing, return the stub's values."""
        body = json.loads(text or b"{}")
        digest = body.pop(_WHOLE, None)
        if _is_digest(digest) and (self._folder / digest).exists():
            body = json.loads((self._folder / digest).read_bytes())
        return body if isinstance(body, dict) else {}


def _is_digest(value: object) -> bool:
    """Whether a value looks like a SHA-256 digest, and is therefore safe to use as a file name."""
    return isinstance(value, str) and len(value) == 64 and value.isalnum()


def _small_parts(body: dict[str, Any]) -> dict[str, Any]:
    parts = {name: _small_parts(value) if isinstance(value, dict) else value for name, value in body.items()}
    return {name: value for name, value in parts.items() if len(as_canonical(value) or _TOO_LARGE) <= _SMALL_BYTES}


def as_canonical(value: Any) -> bytes | None:
    """Return canonical JSON, or None if the value has none (infinity, for example)."""
    try:
        return canonical_json(value).encode()
    except ValueError:
        return None
