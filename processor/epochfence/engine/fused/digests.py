"""Fast-path digests that take UTF-8 bytes. They must match those in protocol/records.py and protocol/ledgers.py."""

from hashlib import sha256
from typing import Any, Final

from librt.strings import BytesWriter, write_i64_be

from epochfence.protocol.records import body_digest

_SHA256: Final[Any] = sha256
"""mypyc looks up an imported name on every call, but not a Final constant."""


def sha256_digest(data: bytes) -> bytes:
    digest: bytes = _SHA256(data).digest()
    return digest


def hash_call(tool: bytes, arguments: bytes | None, idempotency_key: bytes) -> bytes:
    """Compute `CallRecord.call_digest`."""
    buffer = BytesWriter()
    write_i64_be(buffer, len(tool))
    buffer.write(tool)
    write_i64_be(buffer, len(idempotency_key))
    buffer.write(idempotency_key)
    buffer.write(body_digest(arguments))
    return sha256_digest(buffer.getvalue())


def hash_ledger_entry(event_id: bytes, body: bytes) -> bytes:
    """Compute the digest with which a ledger detects a retry of its latest append."""
    return sha256_digest(sha256_digest(event_id) + body_digest(body))
