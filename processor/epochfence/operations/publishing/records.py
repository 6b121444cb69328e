"""Encode a call's summary (`Story`) for the `outcomes` topic, following schemas/published/outcome.avsc.

The `answer` field holds the tool's result. It is nested JSON where consumers can parse that safely, and otherwise, as
always in Avro, a string of JSON.
"""

import io
import json
from typing import Any

import fastavro

from epochfence.stories import Story
from epochfence.wire.data_files import outcome_schema_text

_TEXT_CHARACTERS = 4_000
"""Strings such as the tool name come from senders, and could otherwise fill an entire record."""
_DEPTH = 50
_NAME_CHARACTERS = 10_000
_INTEGER_BITS = 63


class OutcomeRecords:
    """Encodes values of at most `max_bytes` as JSON or, given a `schema_id`, as Confluent-framed Avro."""

    def __init__(self, max_bytes: int, schema_id: int | None = None) -> None:
        self._max_bytes = max_bytes
        self._schema_id = schema_id
        schema = json.loads(outcome_schema_text())
        self._names = [field["name"] for field in schema["fields"]]
        self._schema = fastavro.parse_schema(schema)

    def value(self, story: Story) -> bytes:
        """Return the record value, omitting the tool's result if it would exceed the size limit."""
        told = story.to_json(bodies=True) | {"answer_left_out": False}
        flat = {name: told[name] if name == "answer" else _cut(told[name]) for name in self._names}
        value = self._encoded(flat)
        if len(value) > self._max_bytes:
            return self._encoded(flat | {"answer": None, "answer_left_out": True})
        return value

    def _encoded(self, flat: dict[str, Any]) -> bytes:
        answer = flat["answer"]
        if self._schema_id is None:
            return _json(flat if _is_portable(answer) else flat | {"answer": _json(answer)}).encode()
        written = io.BytesIO()
        answer = None if answer is None else _json(answer)
        fastavro.schemaless_writer(written, self._schema, flat | {"answer": answer})
        return b"\0" + self._schema_id.to_bytes(4, "big") + written.getvalue()


def _is_portable(value: Any, levels: int = _DEPTH) -> bool:
    """Return whether common JSON consumers can parse the value.

    Kafka Connect fails permanently on very long keys or numbers, and has no integers above 64 bits. Some parsers reject
    more than 64 levels of nesting.
    """
    if isinstance(value, dict):
        return all(len(name) <= _NAME_CHARACTERS for name in value) and _is_portable(list(value.values()), levels)
    if isinstance(value, list):
        return levels > 0 and all(_is_portable(item, levels - 1) for item in value)
    return not isinstance(value, int) or value.bit_length() <= _INTEGER_BITS


def _cut(value: Any) -> Any:
    if isinstance(value, str):
        return value[:_TEXT_CHARACTERS]
    return value


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
