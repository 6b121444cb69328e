"""The stored form of encrypted values, as far as a reader without a key can see it (docs/reference/encryption.md).

    {"@tenant":"acme","@encrypted":"KEY_ID"} LF CIPHERTEXT    a body. Only a call's arguments name the tenant
    ~enc:KEY_ID:BASE64                                        a text: a label, an event's detail, a ledger's field

A body that cannot be decrypted keeps its header. So whoever acts on a body asks `is_encrypted` first: parsed as JSON,
it would pass for empty, and an undo would report that it has found nothing.
"""

import json
import re
from typing import Final, NamedTuple

from epochfence.wire.call_names import KEY_PREFIX

ENCRYPTED: Final = "(encrypted)"
ERASED: Final = "(erased)"
UNREADABLE: Final = (ENCRYPTED, ERASED)
"""What a reader gets in place of a text whose key it does not have, or whose key is destroyed."""
KEY_LEDGER_PREFIX: Final = f"{KEY_PREFIX}~keyring/"
"""With a tenant's name, the ledger that records its key. Alone, that of the common key."""
PROXIED: Final = "PROXIED"
"""The `kind` of the MCP proxy's arguments. That of a failure is the name of its `NoEffectKind`."""
ANSWER_OVERHEAD_BYTES: Final = 80
"""Encryption adds at most this much to a body that names no tenant."""
ENCRYPTED_TEXT: Final = re.compile(r"~enc:([0-9a-f]{12}):[A-Za-z0-9_-]+")

_ERASED_CIPHERTEXT: Final = ERASED.encode()  # shorter than any real one
_HEADER: Final = re.compile(
    rb'\{(?:"@tenant":"(?:[^"\\]|\\.){1,1536}",)?"@encrypted":"([0-9a-f]{12})"(?:,"kind":"([A-Z_]{1,20})")?\}\n'
)


class Header(NamedTuple):
    key_id: str
    kind: str
    size: int


def build_header(key_id: str, tenant: str | None = None, kind: str = "") -> bytes:
    tenant_field = "" if tenant is None else f'"@tenant":{json.dumps(tenant, ensure_ascii=False)},'
    kind_field = kind and f',"kind":"{kind}"'
    return f'{{{tenant_field}"@encrypted":"{key_id}"{kind_field}}}\n'.encode()


def parse_header(body: bytes | None) -> Header | None:
    match = _HEADER.match(body) if body else None
    return None if match is None else Header(match[1].decode(), (match[2] or b"").decode(), match.end())


def is_encrypted(body: bytes | None) -> bool:
    return body is not None and _HEADER.match(body) is not None


def mark_erased(header: bytes) -> bytes:
    """Return what stands for a body whose key is destroyed."""
    return header + _ERASED_CIPHERTEXT


def describe_unreadable(body: bytes | None) -> str | None:
    """Return ENCRYPTED or ERASED, or None for a plain body."""
    header = parse_header(body)
    if body is None or header is None:
        return None
    return ERASED if body[header.size :] == _ERASED_CIPHERTEXT else ENCRYPTED


def parse_text_key_id(text: str) -> str | None:
    match = ENCRYPTED_TEXT.fullmatch(text)
    return None if match is None else match[1]


def may_have_ciphertext(record: bytes) -> bool:
    """A quick test of an encoded record."""
    return b'"@encrypted":"' in record or b"~enc:" in record
