"""Encode a call's summary for the `outcomes` topic, following schemas/published/outcome.avsc.

The `answer` field holds the tool's result. It is nested JSON where consumers can parse that safely, and otherwise, as
always in Avro, a string of JSON.
"""

import io
import json
from dataclasses import replace
from functools import cache
from types import SimpleNamespace
from typing import Any, NamedTuple

import fastavro
from pydantic import TypeAdapter
from pydantic_core import from_json, to_json

from epochfence.operations.publishing.target import TRUNCATED_LENGTHS, replace_nul
from epochfence.stories.bodies import get_call_result
from epochfence.stories.story import Story
from epochfence.wire.codec import CONFLUENT_MAGIC
from epochfence.wire.compiler import compile_encoder
from epochfence.wire.data_files import read_outcome_schema

_MAX_TEXT_LENGTH = 4_000
"""Strings such as the tool name come from senders, and could otherwise fill an entire record."""
_TRUNCATED_LABELS = {"~truncated": "true"}
_MAX_JSON_DEPTH = 50
_MAX_KEY_LENGTH = 10_000
_MAX_INTEGER_BITS = 63


class RecordHead(NamedTuple):
    """Fields that every release has written, in the same places."""

    call_id: str
    incarnation: int | None
    outcome: str
    opened_at_ms: int | None
    changed_at_ms: int


_HEAD_ADAPTER = TypeAdapter(RecordHead)


def parse_record_head(value: bytes) -> RecordHead | None:
    """Return None for a record that no publisher has written."""
    try:
        is_avro = value.startswith(CONFLUENT_MAGIC)
        fields: Any = (
            fastavro.schemaless_reader(io.BytesIO(value[5:]), _parse_head_schema()) if is_avro else from_json(value)
        )
        return _HEAD_ADAPTER.validate_python([fields[name] for name in RecordHead._fields])
    except (ValueError, LookupError, TypeError, EOFError):
        return None


@cache
def _parse_head_schema() -> Any:
    schema = json.loads(read_outcome_schema())
    names = [field["name"] for field in schema["fields"]]
    return fastavro.parse_schema(schema | {"fields": schema["fields"][: names.index("changed_at_ms") + 1]})


class OutcomeRecordEncoder:
    """Encodes values of at most `max_bytes` as JSON or, given a `schema_id`, as Confluent-framed Avro.

    An error's message or an operator's note may repeat an argument, so `cause` quotes them only `with_messages`.
    """

    def __init__(self, max_bytes: int, schema_id: int | None = None, *, with_messages: bool = False) -> None:
        self._with_messages = with_messages
        self._max_bytes = max_bytes
        self._max_clean_bytes = min(max_bytes, _MAX_TEXT_LENGTH)
        self._schema_id = schema_id
        self._encode_avro = compile_encoder(json.loads(read_outcome_schema()))

    def encode(self, summary: Story) -> bytes:
        """Return the record value. To fit the size limit, omit the tool's result, and then labels and long texts."""
        if not self._with_messages and (summary.tool_error or summary.undo_error or summary.note):
            summary = replace(summary, tool_error=None, undo_error=None, note=None)
        fields = _build_fields(summary)
        result = None if summary.answer is None else get_call_result(summary)
        value = self._serialize(fields, result)
        # Cleaning costs more than encoding, and a short record without NUL needs none.
        if len(value) <= self._max_clean_bytes and not self._has_nul(fields, value):
            return value
        fields = {name: _clean(field, _MAX_TEXT_LENGTH) for name, field in fields.items()}
        value = self._serialize(fields, result)
        if len(value) > self._max_bytes:
            fields["answer_left_out"] = result is not None
            value = self._serialize(fields, None)
        for length in TRUNCATED_LENGTHS:
            if len(value) <= self._max_bytes:
                break
            shortened = {name: _clean(field, length) for name, field in fields.items()}
            value = self._serialize(shortened | {"call_id": fields["call_id"], "labels": _TRUNCATED_LABELS}, None)
        return value

    def _has_nul(self, fields: dict[str, Any], value: bytes) -> bool:
        """May also be true for a text that spells out its escape."""
        return b"\\u0000" in (value if self._schema_id is None else to_json(fields))

    def _serialize(self, fields: dict[str, Any], result: Any) -> bytes:
        if self._schema_id is not None:
            record = SimpleNamespace(**fields)
            record.answer = None if result is None else _dump_json(result)
            return CONFLUENT_MAGIC + self._schema_id.to_bytes(4, "big") + self._encode_avro(record)
        if result is None:
            return to_json(fields)  # faster than `json`, but it writes floats differently
        return _dump_json(fields | {"answer": result if _is_portable(result) else _dump_json(result)}).encode()


def _build_fields(summary: Story) -> dict[str, Any]:
    """Return the schema's fields, in its order and without the result. They mean the same as in `Story.to_json`."""
    kept_by, finished_by = summary.kept_by, summary.finished_by
    return {
        "call_id": summary.call_id,
        "incarnation": summary.incarnation,
        "tool": summary.tool,
        "outcome": str(summary.state),
        "conversation": summary.conversation,
        "outer": summary.outer,
        "labels": summary.labels,
        "cause": summary.cause,
        "opened_at_ms": summary.opened_at_ms,
        "answered_at_ms": summary.answered_at_ms,
        "changed_at_ms": summary.changed_at_ms,
        "undo_failures": summary.undo_failures,
        "resolved_by": summary.resolved_by,
        "answer": None,
        "answer_left_out": False,
        "kept_by": None if kept_by is None else str(kept_by),
        "finished_by": None if finished_by is None else str(finished_by),
        "tenant": summary.tenant,
    }


def _is_portable(value: Any, max_depth: int = _MAX_JSON_DEPTH) -> bool:
    """Return whether common JSON consumers can parse the value.

    Kafka Connect fails permanently on very long keys or numbers, and has no integers above 64 bits. Some parsers reject
    more than 64 levels of nesting. PostgreSQL refuses NUL.
    """
    if isinstance(value, str):
        return "\0" not in value
    if isinstance(value, dict):
        has_portable_keys = all(len(name) <= _MAX_KEY_LENGTH and "\0" not in name for name in value)
        return has_portable_keys and _is_portable(list(value.values()), max_depth)
    if isinstance(value, list):
        return max_depth > 0 and all(_is_portable(item, max_depth - 1) for item in value)
    return not isinstance(value, int) or value.bit_length() <= _MAX_INTEGER_BITS


def _clean(field: Any, max_length: int) -> Any:
    if isinstance(field, dict):
        return {replace_nul(name): replace_nul(text) for name, text in field.items()}
    return replace_nul(field[:max_length]) if isinstance(field, str) else field


def _dump_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
