"""Encodes call arguments and results (*bodies*) for the log, spilling oversized ones to local files.

For a spilled body, the log stores a *stub*: the body's small values and its digest. The directory holds:

- `DIGEST`: the complete body. With a keyring it is encrypted, and its digest is keyed.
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
from typing import TYPE_CHECKING, Any, NamedTuple

from epochfence.conventions.encrypted import is_encrypted, parse_header
from epochfence.system.threads import run_in_thread
from epochfence.text.formatting import canonical_json, ordered_json

if TYPE_CHECKING:
    from epochfence.clients.encryption.data_key import DataKey

UNREFERENCED_RETENTION_S = 40 * 24 * 3600
"""Longer than a compensator retains its idempotency keys."""
_MAX_STUB_VALUE_BYTES = 10_000
_DIGEST_KEY = "epochfence/whole"


class _BodyReference(NamedTuple):
    mtime_s: float
    path: Path
    log_id: str
    call_id: str


class BodyStore:
    def __init__(self, directory: Path, max_bytes: int, log_id: str = "", key: "DataKey | None" = None) -> None:
        self._key = key
        directory.mkdir(exist_ok=True, mode=0o700)
        self._directory = directory
        self._max_bytes = max_bytes
        self._log_id = log_id
        self._lock = threading.Lock()  # keeps a new call from reusing a body file while it is being deleted

    async def add_references(self, call_id: str, *bodies: bytes | None) -> None:
        """Record that a call uses these encoded bodies. Only stubs need a reference."""
        for body in bodies:
            if body and _DIGEST_KEY.encode() in body and _is_digest(digest := json.loads(body).get(_DIGEST_KEY)):
                reference = self._directory / f"{digest}.{hashlib.sha256(call_id.encode()).hexdigest()[:16]}"
                # Never fail the call over this. An unreferenced file is deleted by age instead.
                with suppress(OSError):
                    await run_in_thread(reference.write_text, json.dumps([self._log_id, call_id]))

    async def delete_expired(
        self, is_unfinished: Callable[[str], bool], is_retained: Callable[[str], Awaitable[bool]]
    ) -> None:
        """Delete the files of calls that have expired from the log.

        Each `is_retained` query writes an event. Finished calls expire in order, so stop at the first retained one.
        """
        for mtime_s, reference, log_id, call_id in await run_in_thread(self._scan_references):
            # Keep recent files of another log, because the config may switch back to it.
            if is_unfinished(call_id) or (log_id != self._log_id and mtime_s > time.time() - UNREFERENCED_RETENTION_S):
                continue
            if await is_retained(call_id):
                break
            await run_in_thread(self._delete_reference, reference, mtime_s)

    def _scan_references(self) -> list[_BodyReference]:
        """Return all references, oldest first, and delete old unreferenced files."""
        references = []
        for reference in self._directory.glob("*.*"):
            with suppress(ValueError, TypeError):  # a killed daemon may have left an empty file
                log_id, call_id = json.loads(reference.read_bytes())
                references.append(_BodyReference(reference.stat().st_mtime, reference, log_id, call_id))
        referenced_digests = {reference.path.stem for reference in references}
        with self._lock:
            for body_file in self._directory.iterdir():
                is_unreferenced = body_file.stem not in referenced_digests
                if is_unreferenced and body_file.stat().st_mtime < time.time() - UNREFERENCED_RETENTION_S:
                    body_file.unlink()
        return sorted(references)

    def _delete_reference(self, reference: Path, mtime_s: float) -> None:
        """Delete a reference, and its body if it was the last one. Files modified after `mtime_s` are kept."""
        body_file = reference.with_suffix("")
        with self._lock, suppress(FileNotFoundError):
            if reference.stat().st_mtime > mtime_s:
                return  # a new call has this call_id
            is_last = list(self._directory.glob(f"{body_file.name}.*")) == [reference]
            if is_last and body_file.exists() and body_file.stat().st_mtime <= mtime_s:
                body_file.unlink()
            reference.unlink()

    async def encode(self, body: dict[str, Any], expansion_factor: int = 1) -> bytes:
        """Return the body as JSON, or store it in a file and return a stub.

        A body is spilled if its size times `expansion_factor` exceeds the log's limit, if it has no canonical JSON (a
        lone surrogate, for example), or if it would be mistaken for a stub.
        """
        encoded = try_encode_canonical(body)
        if encoded is not None and len(encoded) * expansion_factor <= self._max_bytes and _DIGEST_KEY not in body:
            # Equal calls need equal bytes. Results and old states keep their order, because an undo writes them back.
            return encoded if "arguments" in body else ordered_json(dict(sorted(body.items()))).encode()
        return await run_in_thread(self._store_in_file, body)

    def _store_in_file(self, body: dict[str, Any]) -> bytes:
        encoded = json.dumps(body).encode()
        digest = hashlib.sha256(encoded).hexdigest()
        if self._key is not None:
            digest = hashlib.sha256(self._key.hide_name(digest).encode()).hexdigest()
            encoded = self._key.encrypt(encoded, digest)
        body_file = self._directory / digest
        with self._lock:
            if body_file.exists() and body_file.stat().st_size == len(encoded):
                body_file.touch()  # other calls may need it, and a write that fails would truncate it
            else:
                body_file.write_bytes(encoded)
        stub = _drop_large_values(body)
        if "content" in body and "content" not in stub:
            message = "The result does not fit into the log. It lies on the machine that made the call."
            stub["content"] = [{"type": "text", "text": message}]
        return canonical_json({**stub, _DIGEST_KEY: digest}).encode()

    def decode(self, encoded: bytes | None) -> dict[str, Any]:
        """Decode a body, loading its file if it was spilled. Without a readable file, return the stub's values."""
        body = json.loads(encoded or b"{}")
        digest = body.pop(_DIGEST_KEY, None)
        if _is_digest(digest) and (self._directory / digest).exists():
            whole: bytes | None = (self._directory / digest).read_bytes()
            if whole and self._key is not None and (header := parse_header(whole)) is not None:
                whole = self._key.decrypt(whole, header, digest)
            body = body if whole is None or is_encrypted(whole) else json.loads(whole)
        return body if isinstance(body, dict) else {}


def _is_digest(value: object) -> bool:
    """Whether a value looks like a SHA-256 digest, and is therefore safe to use as a file name."""
    return isinstance(value, str) and len(value) == 64 and value.isalnum()


def _drop_large_values(body: dict[str, Any]) -> dict[str, Any]:
    pruned = {name: _drop_large_values(value) if isinstance(value, dict) else value for name, value in body.items()}
    return {name: value for name, value in pruned.items() if _fits_in_stub(value)}


def _fits_in_stub(value: Any) -> bool:
    encoded = try_encode_canonical(value)
    return encoded is not None and len(encoded) <= _MAX_STUB_VALUE_BYTES


def try_encode_canonical(value: Any) -> bytes | None:
    """Return canonical JSON, or None if the value has none (infinity, for example)."""
    try:
        return canonical_json(value).encode()
    except ValueError:
        return None
