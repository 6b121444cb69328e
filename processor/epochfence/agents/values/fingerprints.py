"""Reduce a call's arguments to one canonical string, which says what its undo would act on.

With `seat` defaulting to 12, `book()`, `book(seat=12)` and `book(seat=12.0)` have the same *fingerprint*.
"""

import json
from typing import Any

from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.classes import JSON_SCALARS
from epochfence.agents.values.shapes import get_snapshot
from epochfence.agents.values.stored_arguments import (
    NORMALIZED_INPUT_KEY,
    TYPES_KEY,
    StoredArguments,
)
from epochfence.clients.bodies import NoBodyError, as_bytes

_SORTED_ENCODER = json.JSONEncoder(sort_keys=True)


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
    # Add the digests of secrets and of a method's `self`, but not that of the LLM's raw input.
    significant |= {name: digest for name, digest in stored.digests.items() if name != NORMALIZED_INPUT_KEY}
    # Objects of two classes may have the same JSON, so include the type metadata that names classes.
    class_metadata = {name: shape for name, shape in stored.shapes.items() if get_snapshot(shape)}
    if class_metadata:
        significant[TYPES_KEY] = class_metadata
    text = _SORTED_ENCODER.encode(significant)
    if ".0" in text:
        return _SORTED_ENCODER.encode(json.loads(text, parse_float=_parse_number))
    return text


def _parse_number(text: str) -> float:
    """Parse 20.0 as 20, so that both have the same fingerprint."""
    number = float(text)
    return int(number) if number.is_integer() else number


def fingerprint_target(tool: FencedTool, arguments: bytes) -> bytes:
    """Fingerprint what a logged call acted on. If two calls share it, undoing one may remove the other's effect.

    A `book()` from when `seat` defaulted to 12 must equal today's `book(seat=12)`, so old defaults count as passed.
    """
    return fingerprint_with_defaults(tool, StoredArguments.parse(arguments)).encode()


def fingerprint_with_defaults(tool: FencedTool, stored: StoredArguments) -> str:
    for name, old_default in stored.defaults.items():
        # None means that the default could not be logged.
        if old_default is not None and old_default != tool.parameters.stored_defaults.get(name, old_default):
            stored.explicit[name] = old_default.as_json
    return fingerprint_arguments(tool, stored)
