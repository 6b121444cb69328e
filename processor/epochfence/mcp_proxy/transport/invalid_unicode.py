"""Carries text that is no valid Unicode through the SDK's transports for HTTP, which refuse it.

JavaScript writes half of an emoji as `\\ud83c`. Such a line passes over stdio, so it must pass over HTTP too. Each half
is replaced by a *mask* of plain letters before the SDK gets the line, and the mask is replaced by the half afterwards.
"""

import re
import secrets
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final

from epochfence.mcp_proxy.transport import messages

_MASK: Final = b"epochfence-" + secrets.token_hex(6).encode() + b"-"
"""The start of each mask. It is random, so that no sender's text has it."""
_ESCAPES: Final = re.compile(
    rb"\\\\"  # an escaped backslash
    rb"|\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"  # a whole pair
    rb"|\\u(?P<half>[dD][89a-fA-F][0-9a-fA-F]{2})"
)


def masked(text: bytes) -> bytes:
    """JSON with a mask for each half of a pair. Bytes that are no UTF-8 become U+FFFD, as in any client's decoder."""
    if not text.isascii():
        text = text.decode("utf-8", "replace").encode()
    if b"\\ud" not in text and b"\\uD" not in text:
        return text
    return _ESCAPES.sub(_mask_of, text)


def _mask_of(escape: re.Match[bytes]) -> bytes:
    """The mask for an escape that is half of a pair. Any other escape stays as it is."""
    return escape[0] if escape["half"] is None else _MASK + escape["half"]


def unmasked(text: bytes) -> bytes:
    """JSON with the halves in place of their masks."""
    return text.replace(_MASK, b"\\u")


async def masked_stream(chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    """A body with masks. It is cut after quotes and line ends, because no escape and no character goes on there."""
    rest = bytearray()
    async for chunk in chunks:
        end = max(chunk.rfind(b'"'), chunk.rfind(b"\n"), chunk.rfind(b"\r")) + 1
        if end or len(rest) > messages.MESSAGE_MAX_BYTES:  # the reader refuses a message over the limit
            yield masked(bytes(rest) + chunk[:end])
            rest.clear()
        rest += chunk[end:]
    if rest:
        yield masked(bytes(rest))
