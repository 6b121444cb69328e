"""Parse the payload of a FAILURE result, a JSON object in which a `Fence` records why the tool had no effect."""

import json
from enum import Enum, auto
from typing import NamedTuple

NOT_STARTED_PAYLOAD = b'{"not_started":true}'
DUPLICATE_OF_FIELD = "same_as"
"""Holds the id of an earlier identical call. This call only waited for that call's result."""


class NoEffectKind(Enum):
    NOT_STARTED = auto()
    INPUT_REQUIRED = auto()
    """The tool stopped to ask for input. Its next run reuses the nested calls made so far."""
    DUPLICATE = auto()
    REFUSED = auto()


class NoEffectReason(NamedTuple):
    kind: NoEffectKind
    text: str = ""
    """For DUPLICATE, the earlier call's id. For REFUSED, `ErrorClass: message`, or an unrecognised payload as it is."""


def parse_no_effect_reason(payload: bytes | None) -> NoEffectReason:
    """Parse a FAILURE payload. Never raises, since other clients may write arbitrary bytes."""
    text = (payload or b"").decode(errors="replace")
    try:
        fields = json.loads(text)
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case {"not_started": _}:
            return NoEffectReason(NoEffectKind.NOT_STARTED)
        case {"asks": _}:
            return NoEffectReason(NoEffectKind.INPUT_REQUIRED)
        case {"same_as": str(call_id)}:
            return NoEffectReason(NoEffectKind.DUPLICATE, call_id)
        case {"error": error, "message": message}:
            return NoEffectReason(NoEffectKind.REFUSED, ": ".join(filter(None, (str(error), str(message)))))
    return NoEffectReason(NoEffectKind.REFUSED, text)
