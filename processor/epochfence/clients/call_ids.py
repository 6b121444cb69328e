"""Generate call ids, which deduplicate tool calls.

Reusing an id returns the stored result without running the tool again. A resumed agent must therefore reproduce its
ids, and distinct calls must never share one.

- `mint`: a random id, for a call that is never repeated. A crash before the event is written loses the id and the call.
- `for_step`: derived from the agent's position in a conversation. The model's tool_call_id is not enough on its own,
  because models reuse them.
- `for_business_key`: derived from the purpose of the effect, such as an order number.

Do not derive an id from the arguments: if the model rephrases them on a retry, the effect happens twice.

Example:
    from epochfence.clients import call_ids

    assert call_ids.for_step("trip-7", 3, "call_a") == call_ids.for_step("trip-7", 3, "call_a")
    assert call_ids.for_business_key("refund", "order 42") != call_ids.for_business_key("refund", "order 43")
    assert call_ids.mint() != call_ids.mint()
"""

import hashlib
import os
import re
import time
from urllib.parse import quote

from epochfence.errors import UsageError, require_type
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.wire.routing import key_of

__all__ = ["for_business_key", "for_step", "key_of", "mint"]

_needs_no_quoting = re.compile(r"[A-Za-z0-9:@+=,._~-]+").fullmatch


def mint() -> str:
    """Return a new UUIDv7 (RFC 9562). These ids sort by creation time, to the millisecond."""
    milliseconds = time.time_ns() // 1_000_000
    random_bits = int.from_bytes(os.urandom(10), "big")
    value = ((milliseconds & ((1 << 48) - 1)) << 80) | random_bits
    value = (value & ~(0xF << 76)) | (0x7 << 76)  # the version, 7
    value = (value & ~(0x3 << 62)) | (0x2 << 62)  # the variant of RFC 9562
    text = f"{value:032x}"
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def for_step(scope: str, step: int | str, tool_call_id: str, ordinal: int = 0) -> str:
    """Return the id of a tool call in an agent's run.

    `scope` uniquely identifies the conversation or run, and `step` is the position within it. `ordinal` counts, from 0,
    the calls in one step to which the model gave the same `tool_call_id`.

    Raises UsageError if a part is empty or has the wrong type.
    """
    if (type(scope), type(tool_call_id)) != (str, str):
        require_type(str, scope=scope, example="str(conversation_id)")
        require_type(str, tool_call_id=tool_call_id)
    require_type(int, str, step=step)
    require_type(int, ordinal=ordinal)
    return _join_parts("step", scope, str(step), tool_call_id, str(ordinal))


def for_business_key(kind: str, *key: str) -> str:
    """Return the id of a call that may happen once per key: `for_business_key("refund", order_id)`.

    A call expires `retention_ms` after it closes (on Kafka: one day). The same id then opens a new call.

    Raises UsageError if there is no key, or if a part is empty or has the wrong type.
    """
    if not key:
        raise UsageError("a business key needs a kind and a value, as in for_business_key('refund', order_id)")
    require_type(str, kind=kind)
    for part in key:
        require_type(str, key=part)
    return _join_parts("key", kind, *key)


def _join_parts(*parts: str) -> str:
    if not all(parts):
        raise UsageError(
            "a part of the call's id is empty, so different calls could get the same id. Pass non-empty ids"
        )
    try:
        # A quoted part contains no slash, so different lists of parts give different texts.
        text = "/".join([part if _needs_no_quoting(part) else quote(part, safe=":@+=,-._") for part in parts])
    except UnicodeEncodeError:
        raise UsageError("a part of the call's id is not UTF-8") from None
    if len(text) <= MAX_CALL_ID_BYTES:
        return text
    return f"{parts[0]}-sha256/{hashlib.sha256(text.encode()).hexdigest()}"
