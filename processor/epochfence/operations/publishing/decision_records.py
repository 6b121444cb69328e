"""Encode decisions for `published-decisions`, following schemas/published/decision.avsc.

Records are flat, with one type per field, because many sink connectors accept nothing else. Bodies (tool arguments and
results) are optional. An oversized record is truncated rather than dropped.
"""

import json
from base64 import b64encode
from types import SimpleNamespace
from typing import Any, Final

from pydantic_core import to_json

from epochfence.operations.publishing.target import TRUNCATED_LENGTHS, replace_nul
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.wire.codec import CONFLUENT_MAGIC
from epochfence.wire.compiler import compile_encoder
from epochfence.wire.data_files import read_published_decision_schema
from epochfence.wire.event_ids import strip_detail
from epochfence.wire.schemas import ENUMS

_SCHEMA: Final = json.loads(read_published_decision_schema())
_EMPTY_FIELDS: Final[dict[str, Any]] = {field["name"]: None for field in _SCHEMA["fields"]}
"""Filling a copy is faster than growing a new dict."""
_BACKSLASH: Final = ord("\\")
_NO_BODIES = dict.fromkeys(("body_encoding", "arguments", "evidence", "payload"))
_ENUM_STRINGS: Final[dict[Any, Any]] = {None: None} | {
    member: member.value for enum in ENUMS.values() for member in enum
}
"""Plain strings serialize much faster than enum members."""


class DecisionRecordEncoder:
    """Encodes records of at most `max_bytes` as JSON or, given a `schema_id`, as Confluent-framed Avro."""

    def __init__(self, max_bytes: int, schema_id: int | None = None, *, with_bodies: bool = False) -> None:
        self._max_bytes = max_bytes
        self._with_bodies = with_bodies
        self._avro_header = None if schema_id is None else CONFLUENT_MAGIC + schema_id.to_bytes(4, "big")
        self._encode_avro = compile_encoder(_SCHEMA)

    def encode(self, decision: Decision, partition: int, offset: int) -> tuple[bytes, bytes]:
        """Return (key, value). `partition` and `offset` locate the decision in the source topic."""
        fields = _build_fields(decision, partition, offset)
        if self._with_bodies:
            fields |= _build_body_fields(decision)
        key, value = self._encode(fields)
        for length in TRUNCATED_LENGTHS:
            if len(key) + len(value) <= self._max_bytes:
                break
            key, value = self._encode(_truncate(fields, length))
        return key, value

    def _encode(self, fields: dict[str, Any]) -> tuple[bytes, bytes]:
        call_id: str = fields["call_id"]
        key = (replace_nul(call_id) if "\0" in call_id else call_id).encode()
        if self._avro_header is not None:
            return key, self._avro_header + self._encode_avro(SimpleNamespace(**_without_nul(fields)))
        value = to_json(fields)
        has_escape = _BACKSLASH in value  # much faster to find than the escape of NUL
        return key, to_json(_without_nul(fields)) if has_escape and b"\\u0000" in value else value


def is_avro(value: bytes) -> bool:
    return value.startswith(CONFLUENT_MAGIC)


def _build_fields(decision: Decision, partition: int, offset: int) -> dict[str, Any]:
    source = decision.input
    fields = _EMPTY_FIELDS.copy()
    fields["partition"] = partition
    fields["seq"] = decision.seq
    fields["offset"] = offset
    fields["call_id"] = decision.call_id
    fields["incarnation"] = decision.incarnation
    fields["call_seq"] = decision.call_seq
    fields["tool"] = decision.tool
    fields["verdict"] = _ENUM_STRINGS[decision.verdict]
    fields["reason"] = _ENUM_STRINGS[decision.reason]
    fields["event"] = _ENUM_STRINGS[decision.event]
    fields["epoch"] = decision.epoch
    fields["outcome"] = _ENUM_STRINGS[decision.outcome]
    fields["cause"] = _ENUM_STRINGS[decision.cause]
    fields["execution_id"] = decision.execution_id
    fields["event_id"] = strip_detail(source.event_id)
    fields["input_topic"] = source.topic
    fields["input_offset"] = source.offset
    fields["input_timestamp_ms"] = source.timestamp_ms
    fields["decided_at_ms"] = decision.decided_at_ms
    fields["status"] = _ENUM_STRINGS[decision.status]
    fields["live_epoch"] = decision.live_epoch
    fields["committed_epoch"] = decision.committed_epoch
    fields["committed_by"] = _ENUM_STRINGS[decision.committed_by]
    fields["committed_outcome"] = _ENUM_STRINGS[decision.committed_outcome]
    fields["commit_seq"] = decision.commit_seq
    fields["unsettled"] = decision.unsettled
    fields["orphaned_effect"] = decision.orphaned_effect
    fields["kept"] = decision.kept
    fields["reported"] = decision.reported
    fields["rules_version"] = decision.rules_version
    dispatch = decision.dispatch
    if dispatch is not None:
        fields["dispatch_action"] = _ENUM_STRINGS[dispatch.action]
        fields["dispatch_epoch"] = dispatch.epoch
        fields["dispatch_attempt"] = dispatch.attempt
        fields["dispatch_timeout_ms"] = dispatch.timeout_ms
        fields["dispatch_runner"] = dispatch.runner
        fields["dispatch_idempotency_key"] = dispatch.idempotency_key
        fields["dispatch_call_idempotency_key"] = dispatch.call_idempotency_key
    fields["truncated"] = False
    return fields


def _build_body_fields(decision: Decision) -> dict[str, Any]:
    """Return the fields to override when bodies are published, including the full event id."""
    dispatch = decision.dispatch
    bodies = {"payload": decision.payload}
    if dispatch is not None:
        bodies |= {"arguments": dispatch.arguments, "evidence": dispatch.evidence}
    present = {name: body for name, body in bodies.items() if body is not None}
    if all(map(_is_text, present.values())):
        texts = {name: body.decode() for name, body in present.items()}
        encoding = "UTF8"
    else:
        texts = {name: b64encode(body).decode() for name, body in present.items()}
        encoding = "BASE64"
    return {"event_id": decision.input.event_id, "body_encoding": encoding if texts else None, **texts}


def _is_text(body: bytes) -> bool:
    """Return whether the body is UTF-8 and free of NUL, which would halt a PostgreSQL sink."""
    try:
        return "\0" not in body.decode()
    except UnicodeDecodeError:
        return False


def _without_nul(fields: dict[str, Any]) -> dict[str, Any]:
    return fields | {name: replace_nul(text) for name, text in fields.items() if isinstance(text, str) and "\0" in text}


def _truncate(fields: dict[str, Any], length: int) -> dict[str, Any]:
    texts = {name: text[:length] for name, text in fields.items() if isinstance(text, str)}
    if len(fields["call_id"].encode()) <= MAX_CALL_ID_BYTES:  # a valid id stays whole
        del texts["call_id"]
    return fields | texts | _NO_BODIES | {"truncated": True}
