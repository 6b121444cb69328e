"""Map the Avro schemas in schemas/*.avsc to their topics and Python classes."""

import json
from enum import StrEnum
from functools import cache
from typing import Any

from epochfence.protocol import decisions, events, records, vocabulary
from epochfence.protocol.events import Compensation, Result, Timeout, ToolCall
from epochfence.wire.data_files import preload_schemas, read_schema_text

INPUT_TOPICS = ("tool-calls", "timeouts", "results", "compensations")
"""The four input topics without their prefix, in the order in which a checkpoint lists them."""

EVENT_SCHEMAS = {
    "tool-calls": "tool_call",
    "timeouts": "timeout",
    "results": "result",
    "compensations": "compensation",
}
"""Topic (without prefix) -> schema. Each topic has one record type."""

TOPIC_BY_EVENT_CLASS: dict[type, str] = {
    ToolCall: "tool-calls",
    Timeout: "timeouts",
    Result: "results",
    Compensation: "compensations",
}

CLASSES: dict[str, type] = {
    "ToolCall": events.ToolCall,
    "Timeout": events.Timeout,
    "Result": events.Result,
    "Compensation": events.Compensation,
    "Input": events.Input,
    "Decision": decisions.Decision,
    "Dispatch": decisions.Dispatch,
    "Checkpoint": decisions.Checkpoint,
    "InputPosition": decisions.InputPosition,
    "Chain": decisions.Chain,
    "CallRecord": records.CallRecord,
    "RememberedOrphan": records.RememberedOrphan,
}
"""Avro record name -> Python class with the same fields."""

ENUMS: dict[str, type[StrEnum]] = {
    "EventType": vocabulary.EventType,
    "Policy": vocabulary.Policy,
    "Orphans": vocabulary.Orphans,
    "Cause": vocabulary.Cause,
    "Outcome": vocabulary.Outcome,
    "ResultOutcome": vocabulary.Outcome,
    "CompensationOutcome": vocabulary.Outcome,
    "CommittedOutcome": vocabulary.Outcome,
    "OrphanOutcome": vocabulary.Outcome,
    "Verdict": vocabulary.Verdict,
    "Reason": vocabulary.Reason,
    "Status": vocabulary.Status,
    "Kind": vocabulary.Kind,
    "CommittedBy": vocabulary.CommittedBy,
    "Action": vocabulary.Action,
}
"""Avro enum name -> Python enum."""


@cache
def load_schema(name: str) -> dict[str, Any]:
    """Return a bundled schema such as `tool_call` as parsed JSON. The result is shared, so do not mutate it."""
    schema: dict[str, Any] = json.loads(read_schema_text(name))
    return schema


@cache
def load_reader_schema(name: str) -> dict[str, Any]:
    """Return the schema whose defaults fill in the fields that a writer's schema lacks.

    `orphans` had the default REPORT up to 0.9. A stored event must be decided alike by every release, so only senders
    get today's default.
    """
    schema = load_schema(name)
    if name != "tool_call":
        return schema
    former_default = {"default": vocabulary.Orphans.REPORT.value}
    fields = [field | former_default if field["name"] == "orphans" else field for field in schema["fields"]]
    return schema | {"fields": fields}


# Read the files at import time, so that first use does not block a client's event loop.
preload_schemas()
