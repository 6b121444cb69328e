"""A planner of a later version: its ToolCall has a field more, and its policy a symbol more. By the official `avro`."""

import io
import json
from collections.abc import Iterator

import avro.io
import avro.schema

from epochfence.wire.codec import encode_event
from tests.support.independent.codec import MARKER, SCHEMA_FOLDER, Codec
from tests.support.logs import builders

NEW_SYMBOL = "ASK_A_PERSON"


class NewerToolCall:
    """Its schema, which is in `schemas` under `entry`, and values in it."""

    def __init__(self) -> None:
        text = json.loads((SCHEMA_FOLDER / "tool_call.avsc").read_text("utf-8"))
        (policy,) = (field["type"] for field in text["fields"] if field["name"] == "policy")
        policy["symbols"].append(NEW_SYMBOL)
        text["fields"].append({"name": "mood", "type": "string", "default": ""})
        self._schema = avro.schema.parse(json.dumps(text))
        self._codec = Codec()
        fingerprint: bytes = self._schema.fingerprint()
        self._head = MARKER + fingerprint
        self.entry: tuple[bytes, bytes] = (fingerprint.hex().encode(), json.dumps(text).encode())
        """Key and value of the topic `schemas`."""

    def calls(self, name: str, count: int, *, policy: str) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values of so many ToolCalls."""
        for number in range(count):
            call = builders.call(call_id=f"{name}-{number}", occurred_at_ms=2**50)
            datum = self._codec.decode("tool_call", encode_event(call))
            body = io.BytesIO()
            writer = avro.io.DatumWriter(self._schema)
            writer.write({**datum, "policy": policy, "mood": "good"}, avro.io.BinaryEncoder(body))
            yield call.call_id.encode(), self._head + body.getvalue()
