"""A call's id is its key. There are three ways to make one.

A call with the same id is the same call: its answer is repeated, and the tool does not run again. A call with a new id
has a new effect. So an agent that resumes must make the same id again, and two different calls must have different ids.

- `mint`: for a call that is never repeated. If the program crashes before the event is written, id and call are lost.
- `for_step`: from the position of the agent: its conversation or run, the step, the model's tool_call_id, and the
  number of the call among those with the same tool_call_id. Models repeat tool_call_ids, so these alone identify no
  call.
- `for_business_key`: from the purpose of the effect, such as an order's number.

Do not make an id from the arguments. If a model words them differently the second time, there would be a second effect.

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

from epochfence.errors import UsageError, must_be
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.wire.routing import key_of

__all__ = ["for_business_key", "for_step", "key_of", "mint"]

_is_plain = re.compile(r"[A-Za-z0-9:@+=,._~-]+").fullmatch


def mint() -> str:
    """A new id: a UUIDv7 (RFC 9562), which sorts by its millisecond."""
    milliseconds = time.time_ns() // 1_000_000
    random_bits = int.from_bytes(os.urandom(10), "big")
    value = (milliseconds & (1 << 48) - 1) << 80 | random_bits
    value = value & ~(0xF << 76) | 0x7 << 76  # the version, 7
    value = value & ~(0x3 << 62) | 0x2 << 62  # the variant of RFC 9562
    text = f"{value:032x}"
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def for_step(scope: str, step: int | str, tool_call_id: str, ordinal: int = 0) -> str:
    """The id of a tool call in an agent's run.

    `scope`: the conversation or run. Two of them must not have the same scope. `step`: the turn in it. `tool_call_id`:
    from the model. `ordinal`: 0 for the first call with this tool_call_id in the step, 1 for the second, and so on.

    Raises UsageError if a part is empty or has a wrong type.
    """
    must_be(str, scope=scope, tool_call_id=tool_call_id)
    must_be(int, str, step=step)
    must_be(int, ordinal=ordinal)
    return _joined("step", scope, str(step), tool_call_id, str(ordinal))


def for_business_key(kind: str, *key: str) -> str:
    """The id of a call that may happen once for a key: `for_business_key("refund", order_id)`.

    The processor forgets a call `retention_ms` after its end (on Kafka: one day). Then the same id opens a new call.
    Raises UsageError if a part is empty or has a wrong type, or if there is no key.
    """
    if not key:
        raise UsageError("a business key needs its kind and at least one more part")
    must_be(str, kind=kind)
    for part in key:
        must_be(str, key=part)
    return _joined("key", kind, *key)


def _joined(*parts: str) -> str:
    """One id for the parts, different from the id of any other parts.

    It is readable if it is short enough for a call_id.
    """
    if not all(parts):
        raise UsageError("a part of the call's id is empty, so different calls could get the same id")
    try:
        # A quoted part contains no slash, so different lists of parts give different texts.
        text = "/".join([part if _is_plain(part) else quote(part, safe=":@+=,-._") for part in parts])
    except UnicodeEncodeError:
        raise UsageError("a part of the call's id is not UTF-8") from None
    if len(text) <= MAX_CALL_ID_BYTES:
        return text
    return f"{parts[0]}-sha256/{hashlib.sha256(text.encode()).hexdigest()}"
