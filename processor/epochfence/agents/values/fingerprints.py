"""Reduce a tool call's arguments to canonical JSON text, a *fingerprint*, so that two calls can be compared.

For `def book(seat, price=20)`, the calls `book(12)` and `book(price=20, seat=12.0)` both give `{"seat": 12}`.
"""

import json
from typing import Any

from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.shapes import (
    get_snapshot,
)
from epochfence.agents.values.stored_arguments import (
    NORMALIZED_INPUT_KEY,
    TYPES_KEY,
    StoredArguments,
)
from epochfence.clients.bodies import NoBodyError, as_bytes

JSON_SCALARS = (str, int, float, bool, type(None))
SORTED_ENCODER = json.JSONEncoder(sort_keys=True)


def to_json_value(value: Any) -> Any:
    """Return the value as JSON, or UNSET if it is not serializable."""
    try:
        return value if type(value) in JSON_SCALARS else json.loads(as_bytes([value]))[0]
    except NoBodyError:
        return UNSET


def fingerprint_arguments(tool: FencedTool, stored: StoredArguments) -> str:
    """Return a canonical string for the arguments, the same whether defaults were passed or omitted."""
    defaults = tool.defaults
    significant = {
        name: as_json
        for name, as_json in stored.explicit.items()
        if name not in defaults or to_json_value(defaults[name]) != as_json
    }
    # Secrets and a method's `self` are stored only as digests. What the LLM sent is no argument, so it is skipped.
    significant |= {name: digest for name, digest in stored.digests.items() if name != NORMALIZED_INPUT_KEY}
    # Objects of two classes may have the same JSON, so include the type metadata that names classes.
    class_metadata = {name: shape for name, shape in stored.shapes.items() if get_snapshot(shape)}
    if class_metadata:
        significant[TYPES_KEY] = class_metadata
    text = SORTED_ENCODER.encode(significant)
    if ".0" in text:
        return SORTED_ENCODER.encode(json.loads(text, parse_float=_parse_number))
    return text


def _parse_number(text: str) -> float:
    """Parse 20.0 as 20, so that both have the same fingerprint."""
    number = float(text)
    return int(number) if number.is_integer() else number


def fingerprint_target(tool: FencedTool, arguments: bytes) -> bytes:
    """Fingerprint what a logged call acted on. If two calls share it, undoing one may remove the other's effect.

    A `book()` from when `seat` defaulted to 12 must equal today's `book(seat=12)`, so old defaults count as passed.
    """
    stored = StoredArguments.parse(arguments)
    for name, old_default in stored.defaults.items():
        if old_default is None:  # it could not be logged
            continue
        if old_default != tool.parameters.stored_defaults.get(name, old_default):
            stored.explicit[name] = old_default.as_json
    return fingerprint_arguments(tool, stored).encode()
