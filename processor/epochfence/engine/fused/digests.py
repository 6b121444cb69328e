"""The digests of protocol/records.py and protocol/ledgers.py, from texts that are already UTF-8."""

from hashlib import sha256
from typing import Any, Final

from librt.strings import BytesWriter, write_i64_be

from epochfence.protocol.records import body_digest

_SHA256: Final[Any] = sha256
"""Compiled code looks up an imported name at each call, but not a constant."""


def digest_of(data: bytes) -> bytes:
    """The 32 bytes of the SHA-256 of `data`."""
    found: bytes = _SHA256(data).digest()
    return found


def digest_of_call(tool: bytes, arguments: bytes | None, idempotency_key: bytes) -> bytes:
    """The `call_digest` of a record."""
    joined = BytesWriter()
    write_i64_be(joined, len(tool))
    joined.write(tool)
    write_i64_be(joined, len(idempotency_key))
    joined.write(idempotency_key)
    joined.write(body_digest(arguments))
    return digest_of(joined.getvalue())


def digest_of_entry(event_id: bytes, body: bytes) -> bytes:
    """The digest by which a ledger recognizes the request with its newest entry."""
    return digest_of(digest_of(event_id) + body_digest(body))
