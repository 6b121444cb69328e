"""Fast-path digests that take UTF-8 bytes. They must match those in protocol/records.py and protocol/ledgers.py."""

from hashlib import sha256
from typing import Any, Final

from librt.strings import BytesWriter, write_i64_be

from epochfence.protocol.records import body_digest

_SHA256: Final[Any] = sha256
"""mypyc looks up an imported name on every call, but not a Final constant."""


def digest_of(data: bytes) -> bytes:
    found: bytes = _SHA256(data).digest()
    return found


def digest_of_call(tool: bytes, arguments: bytes | None, idempotency_key: bytes) -> bytes:
    """Compute `CallRecord.call_digest`."""
    joined = BytesWriter()
    write_i64_be(joined, len(tool))
    joined.write(tool)
    write_i64_be(joined, len(idempotency_key))
    joined.write(idempotency_key)
    joined.write(body_digest(arguments))
    return digest_of(joined.getvalue())


def digest_of_entry(event_id: bytes, body: bytes) -> bytes:
    """Compute the digest with which a ledger detects a retry of its latest append."""
    return digest_of(digest_of(event_id) + body_digest(body))
