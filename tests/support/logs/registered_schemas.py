"""The event schemas as other writers register them, and events that fastavro has written with those."""

import io
import json
import random
from collections.abc import Callable
from dataclasses import asdict
from functools import cache
from typing import Any

import fastavro

from epochfence.errors import ClusterError
from epochfence.protocol.events import Event
from epochfence.wire.data_files import read_schema_text, versioned_schema_name
from epochfence.wire.schemas import EVENT_SCHEMAS, TOPIC_BY_EVENT_CLASS

Schema = dict[str, Any]


def _rewritten(name: str, old: str, new: str) -> Schema:
    return json.loads(json.dumps(json.loads(read_schema_text(name))).replace(old, new))


def _with_fields(name: str, change: Callable[[list[Schema]], list[Schema]]) -> Schema:
    schema = json.loads(read_schema_text(name))
    return schema | {"fields": change(schema["fields"])}


def _swap_event_id_and_source(fields: list[Schema]) -> list[Schema]:
    """Both are strings, so the bytes would also decode in the usual order."""
    by_name = {field["name"]: field for field in fields}
    return [by_name[{"event_id": "source", "source": "event_id"}.get(name, name)] for name in by_name]


def _reverse_symbols(fields: list[Schema]) -> list[Schema]:
    for field in fields:
        if isinstance(field["type"], dict) and "symbols" in field["type"]:
            field["type"]["symbols"].reverse()
    return fields


_TRACE_ID = {"name": "trace_id", "type": ["null", "string"], "default": None}

COPIES: dict[str, Callable[[str], Schema]] = {
    "same": lambda name: json.loads(read_schema_text(name)),
    "older": lambda name: json.loads(read_schema_text(versioned_schema_name(1, name))),
    "java": lambda name: _rewritten(name, '"string"', '{"type": "string", "avro.java.string": "String"}'),
    "own namespace": lambda name: _rewritten(name, '"namespace": "epochfence"', '"namespace": "com.example"'),
    "timestamps": lambda name: _rewritten(name, '"long"', '{"type": "long", "logicalType": "timestamp-millis"}'),
}
"""Schemas whose values have the bytes of a released form."""
OTHERS: dict[str, Callable[[str], Schema]] = {
    "newer": lambda name: _with_fields(name, lambda fields: [*fields, _TRACE_ID]),
    "swapped fields": lambda name: _with_fields(name, _swap_event_id_and_source),
    "reversed symbols": lambda name: _with_fields(name, _reverse_symbols),
    "foreign": lambda name: json.loads(read_schema_text(name)) | {"name": "Order"},
    "invalid": lambda name: _rewritten(name, '"default": "UNRECOGNIZED"', '"default": "MISSING"'),
}
_VARIANTS = COPIES | OTHERS
_FIRST_ID = 0x0102_03F0
"""No byte of it is zero or equals another."""
_IDS = {
    (variant, name): _FIRST_ID + len(EVENT_SCHEMAS) * row + column
    for row, variant in enumerate(_VARIANTS)
    for column, name in enumerate(EVENT_SCHEMAS.values())
}
_TEXTS = {number: json.dumps(_VARIANTS[variant](name)) for (variant, name), number in _IDS.items()}


@cache
def _writer(variant: str, name: str) -> Any:
    return fastavro.parse_schema(_VARIANTS["same" if variant == "invalid" else variant](name))


class RegisteredSchemas:
    """A SchemaLookup with each variant of each event's schema."""

    def __init__(self) -> None:
        self.texts = _TEXTS
        self.is_down = False

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        return None

    def by_registry_id(self, schema_id: int) -> str | None:
        if self.is_down:
            raise ClusterError("the registry is down")
        return self.texts.get(schema_id)

    def encode(self, event: Event, variant: str) -> bytes:
        """The event in Confluent's framing."""
        name = EVENT_SCHEMAS[TOPIC_BY_EVENT_CLASS[type(event)]]
        value = io.BytesIO()
        value.write(b"\0" + _IDS[variant, name].to_bytes(4, "big"))
        fastavro.schemaless_writer(value, _writer(variant, name), asdict(event))
        return value.getvalue()

    def encode_at_random(self, event: Event, chance: random.Random) -> bytes:
        """Mostly with a copy of a released form."""
        return self.encode(event, chance.choice(list(COPIES if chance.random() < 0.9 else OTHERS)))
