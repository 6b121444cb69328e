"""Encode a call's summary for the `outcomes` topic, following schemas/published/outcome.avsc.

The `answer` field holds the tool's result. It is nested JSON where consumers can parse that safely, and otherwise, as
always in Avro, a string of JSON.
"""

import io
import json
from typing import Any

import fastavro

from epochfence.stories.story import CallSummary
from epochfence.wire.codec import CONFLUENT_MAGIC
from epochfence.wire.data_files import read_outcome_schema

_MAX_TEXT_LENGTH = 4_000
"""Strings such as the tool name come from senders, and could otherwise fill an entire record."""
_MAX_JSON_DEPTH = 50
_MAX_KEY_LENGTH = 10_000
_MAX_INTEGER_BITS = 63


class OutcomeRecordEncoder:
    """Encodes values of at most `max_bytes` as JSON or, given a `schema_id`, as Confluent-framed Avro."""

    def __init__(self, max_bytes: int, schema_id: int | None = None) -> None:
        self._max_bytes = max_bytes
        self._schema_id = schema_id
        schema = json.loads(read_outcome_schema())
        self._field_names = [field["name"] for field in schema["fields"]]
        self._schema = fastavro.parse_schema(schema)

    def encode(self, summary: CallSummary) -> bytes:
        """Return the record value, omitting the tool's result if it would exceed the size limit."""
        data = summary.to_json(bodies=True) | {"answer_left_out": False}
        fields = {name: data[name] if name == "answer" else _truncate(data[name]) for name in self._field_names}
        value = self._serialize(fields)
        if len(value) > self._max_bytes:
            return self._serialize(fields | {"answer": None, "answer_left_out": True})
        return value

    def _serialize(self, fields: dict[str, Any]) -> bytes:
        result = fields["answer"]
        if self._schema_id is None:
            return _dump_json(fields if _is_portable(result) else fields | {"answer": _dump_json(result)}).encode()
        buffer = io.BytesIO()
        result = None if result is None else _dump_json(result)
        fastavro.schemaless_writer(buffer, self._schema, fields | {"answer": result})
        return CONFLUENT_MAGIC + self._schema_id.to_bytes(4, "big") + buffer.getvalue()


def _is_portable(value: Any, max_depth: int = _MAX_JSON_DEPTH) -> bool:
    """Return whether common JSON consumers can parse the value.

    Kafka Connect fails permanently on very long keys or numbers, and has no integers above 64 bits. Some parsers reject
    more than 64 levels of nesting.
    """
    if isinstance(value, dict):
        return all(len(name) <= _MAX_KEY_LENGTH for name in value) and _is_portable(list(value.values()), max_depth)
    if isinstance(value, list):
        return max_depth > 0 and all(_is_portable(item, max_depth - 1) for item in value)
    return not isinstance(value, int) or value.bit_length() <= _MAX_INTEGER_BITS


def _truncate(value: Any) -> Any:
    return value[:_MAX_TEXT_LENGTH] if isinstance(value, str) else value


def _dump_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
