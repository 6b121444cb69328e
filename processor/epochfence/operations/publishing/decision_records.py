"""Encode decisions for `published-decisions`, following schemas/published/decision.avsc.

Records are flat, with one type per field, because many sink connectors accept nothing else. Bodies (tool arguments and
results) are optional. An oversized record is truncated rather than dropped.
"""

import json
from base64 import b64encode
from types import SimpleNamespace
from typing import Any

from pydantic_core import to_json

from epochfence.operations.publishing.target import TRUNCATED_LENGTHS, replace_nul
from epochfence.protocol.conventions.reason_codes import strip_detail
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.wire.codec import CONFLUENT_MAGIC
from epochfence.wire.compiler import compile_encoder
from epochfence.wire.data_files import read_published_decision_schema
from epochfence.wire.schemas import ENUMS

_NO_BODIES = dict.fromkeys(("body_encoding", "arguments", "evidence", "payload"))
_ENUM_STRINGS: dict[str | None, str | None] = {None: None} | {
    member: member.value for enum in ENUMS.values() for member in enum
}
"""Plain strings serialize much faster than enum members."""


class DecisionRecordEncoder:
    """Encodes records of at most `max_bytes` as JSON or, given a `schema_id`, as Confluent-framed Avro."""

    def __init__(self, max_bytes: int, schema_id: int | None = None, *, with_bodies: bool = False) -> None:
        self._max_bytes = max_bytes
        self._with_bodies = with_bodies
        self._avro_header = None if schema_id is None else CONFLUENT_MAGIC + schema_id.to_bytes(4, "big")
        self._encode_avro = compile_encoder(json.loads(read_published_decision_schema()))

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
        key = replace_nul(fields["call_id"]).encode()
        if self._avro_header is not None:
            return key, self._avro_header + self._encode_avro(SimpleNamespace(**_without_nul(fields)))
        value = to_json(fields)
        return key, to_json(_without_nul(fields)) if b"\\u0000" in value else value


def is_avro(value: bytes) -> bool:
    return value.startswith(CONFLUENT_MAGIC)


def _build_fields(decision: Decision, partition: int, offset: int) -> dict[str, Any]:
    source = decision.input
    dispatch = decision.dispatch
    return {
        "partition": partition,
        "seq": decision.seq,
        "offset": offset,
        "call_id": decision.call_id,
        "incarnation": decision.incarnation,
        "call_seq": decision.call_seq,
        "tool": decision.tool,
        "verdict": _ENUM_STRINGS[decision.verdict],
        "reason": _ENUM_STRINGS[decision.reason],
        "event": _ENUM_STRINGS[decision.event],
        "epoch": decision.epoch,
        "outcome": _ENUM_STRINGS[decision.outcome],
        "cause": _ENUM_STRINGS[decision.cause],
        "execution_id": decision.execution_id,
        "event_id": strip_detail(source.event_id),
        "input_topic": source.topic,
        "input_offset": source.offset,
        "input_timestamp_ms": source.timestamp_ms,
        "decided_at_ms": decision.decided_at_ms,
        "status": _ENUM_STRINGS[decision.status],
        "live_epoch": decision.live_epoch,
        "committed_epoch": decision.committed_epoch,
        "committed_by": _ENUM_STRINGS[decision.committed_by],
        "committed_outcome": _ENUM_STRINGS[decision.committed_outcome],
        "commit_seq": decision.commit_seq,
        "unsettled": decision.unsettled,
        "orphaned_effect": decision.orphaned_effect,
        "rules_version": decision.rules_version,
        "dispatch_action": dispatch and _ENUM_STRINGS[dispatch.action],
        "dispatch_epoch": dispatch and dispatch.epoch,
        "dispatch_attempt": dispatch and dispatch.attempt,
        "dispatch_timeout_ms": dispatch and dispatch.timeout_ms,
        "dispatch_runner": dispatch and dispatch.runner,
        "dispatch_idempotency_key": dispatch and dispatch.idempotency_key,
        "dispatch_call_idempotency_key": dispatch and dispatch.call_idempotency_key,
        "body_encoding": None,
        "arguments": None,
        "evidence": None,
        "payload": None,
        "truncated": False,
    }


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
