r"""Passes lone UTF-16 surrogates through the MCP SDK's HTTP transports, which reject them.

JavaScript serializes half an emoji as `\ud83c`. Such JSON works over stdio, so it must work over HTTP too. Before the
SDK sees a message, each lone surrogate is masked as ASCII text (`epochfence-<random>-d83c`). It is restored on the way
out.
"""

import re
import secrets
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final

from epochfence.mcp_proxy.transport import messages

_MASK: Final = b"epochfence-" + secrets.token_hex(6).encode() + b"-"
"""Random, so that it cannot collide with message content."""
_ESCAPES: Final = re.compile(
    rb"\\\\"  # an escaped backslash
    rb"|\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"  # a whole pair
    rb"|\\u(?P<half>[dD][89a-fA-F][0-9a-fA-F]{2})"
)


def masked(text: bytes) -> bytes:
    """Mask lone surrogate escapes in JSON. Invalid UTF-8 becomes U+FFFD, as it would in a client's decoder."""
    if not text.isascii():
        text = text.decode("utf-8", "replace").encode()
    if b"\\ud" not in text and b"\\uD" not in text:
        return text
    return _ESCAPES.sub(_mask_of, text)


def _mask_of(escape: re.Match[bytes]) -> bytes:
    return escape[0] if escape["half"] is None else _MASK + escape["half"]


def unmasked(text: bytes) -> bytes:
    return text.replace(_MASK, b"\\u")


async def masked_stream(chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    """Mask a streamed body. Split only after quotes and newlines, so no escape or UTF-8 sequence is cut in two."""
    rest = bytearray()
    async for chunk in chunks:
        end = max(chunk.rfind(b'"'), chunk.rfind(b"\n"), chunk.rfind(b"\r")) + 1
        # Also flush an oversized buffer. A bad split is harmless then, because the reader rejects the message.
        if end or len(rest) > messages.MESSAGE_MAX_BYTES:
            yield masked(bytes(rest) + chunk[:end])
            rest.clear()
        rest += chunk[end:]
    if rest:
        yield masked(bytes(rest))
