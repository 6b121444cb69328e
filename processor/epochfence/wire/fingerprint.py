"""Avro schema fingerprints: the CRC-64-AVRO of a schema's canonical form.

A fingerprint identifies the writer's schema in each value's header, and is that schema's key in the `schemas` topic.
"""

import json
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import fastavro.schema

from epochfence.wire.errors import UnsupportedSchemaError

FINGERPRINT_BYTES = 8


def fingerprint(schema: Mapping[str, Any]) -> bytes:
    """Return the 8-byte little-endian fingerprint, which ignores docs, defaults and aliases.

    Raises UnsupportedSchemaError if the schema is not valid Avro.
    """
    try:
        canonical = fastavro.schema.to_parsing_canonical_form(dict(schema))
    except (fastavro.schema.SchemaParseException, fastavro.schema.UnknownType, KeyError, TypeError) as error:
        raise UnsupportedSchemaError(f"not an Avro schema: {type(error).__name__}") from None
    return bytes.fromhex(fastavro.schema.fingerprint(canonical, "CRC-64-AVRO"))


def fingerprint_key(fingerprint: bytes) -> str:
    """Format a fingerprint as a `schemas` topic key: 16 lowercase hex digits."""
    if len(fingerprint) != FINGERPRINT_BYTES:
        raise ValueError(f"a fingerprint has {FINGERPRINT_BYTES} bytes, not {len(fingerprint)}")
    return fingerprint.hex()


# Fingerprinting takes about 1 ms, and startup sees each schema twice.
@lru_cache(64)
def schema_key(text: str) -> str:
    """Return the topic key for a schema's JSON text. Raises ValueError if the text is not a valid schema."""
    return fingerprint_key(fingerprint(json.loads(text)))


def matches_schema_key(key: str, text: str | None) -> bool:
    try:
        return text is not None and schema_key(text) == key
    except (ValueError, RecursionError):  # RecursionError: too many nested brackets
        return False
