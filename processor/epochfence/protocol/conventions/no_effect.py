"""The payload of a FAILURE. A fence writes a JSON object that says why its tool had no effect."""

import json
from enum import Enum, auto
from typing import NamedTuple

NOT_STARTED_PAYLOAD = b'{"not_started":true}'
ASKS = "asks"
"""The member by which a tool says that it has asked a question. Its next run keeps the inner calls."""
SAME_AS = "same_as"
"""The member that names an earlier, equal call. This call has only waited for its answer."""


class NoEffectKind(Enum):
    """Why a tool had no effect."""

    NOT_STARTED = auto()
    ASKED = auto()
    SAME_AS = auto()
    REFUSED = auto()


class NoEffectReason(NamedTuple):
    """The meaning of the payload.

    `text` is the id of the equal call, the class and message of a refusal, or the payload of another sender.
    """

    kind: NoEffectKind
    text: str = ""


def no_effect_reason(payload: bytes | None) -> NoEffectReason:
    """Read the payload of a FAILURE. Any bytes are accepted."""
    text = (payload or b"").decode(errors="replace")
    try:
        members = json.loads(text)
    except (ValueError, RecursionError):
        members = None
    match members:
        case {"not_started": _}:
            return NoEffectReason(NoEffectKind.NOT_STARTED)
        case {"asks": _}:
            return NoEffectReason(NoEffectKind.ASKED)
        case {"same_as": str(call_id)}:
            return NoEffectReason(NoEffectKind.SAME_AS, call_id)
        case {"error": error, "message": message}:
            return NoEffectReason(NoEffectKind.REFUSED, ": ".join(filter(None, (str(error), str(message)))))
    return NoEffectReason(NoEffectKind.REFUSED, text)
