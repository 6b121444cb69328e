r"""Passes lone UTF-16 surrogates through the MCP SDK's HTTP transports, which reject them.

JavaScript serializes half an emoji as `\ud83c`. Such JSON works over stdio, so it must work over HTTP too. Before the
SDK sees a message, each lone surrogate is masked as ASCII text (`epochfence-<random>-d83c`). It is restored on the way
out.
"""

import re
import secrets
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final

from epochfence.mcp_proxy.transport import messages as rpc

_MASK_PREFIX: Final = b"epochfence-" + secrets.token_hex(6).encode() + b"-"
"""Random, so that it cannot collide with message content."""
_ESCAPES: Final = re.compile(
    rb"\\\\"  # an escaped backslash
    rb"|\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"  # a whole pair
    rb"|\\u(?P<half>[dD][89a-fA-F][0-9a-fA-F]{2})"
)


def mask_surrogates(data: bytes) -> bytes:
    """Mask lone surrogate escapes in JSON. Invalid UTF-8 becomes U+FFFD, as it would in a client's decoder."""
    if not data.isascii():
        data = data.decode("utf-8", "replace").encode()
    if b"\\ud" not in data and b"\\uD" not in data:
        return data
    return _ESCAPES.sub(lambda escape: _MASK_PREFIX + escape["half"] if escape["half"] else escape[0], data)


def unmask_surrogates(data: bytes) -> bytes:
    return data.replace(_MASK_PREFIX, b"\\u")


async def mask_stream(chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    """Mask a streamed body. Split only after quotes and newlines, so no escape or UTF-8 sequence is cut in two."""
    buffer = bytearray()
    async for chunk in chunks:
        split_index = max(chunk.rfind(b'"'), chunk.rfind(b"\n"), chunk.rfind(b"\r")) + 1
        # Also flush an oversized buffer. A bad split is harmless then, because the reader rejects the message.
        if split_index or len(buffer) > rpc.MESSAGE_MAX_BYTES:
            yield mask_surrogates(bytes(buffer) + chunk[:split_index])
            buffer.clear()
        buffer += chunk[split_index:]
    if buffer:
        yield mask_surrogates(bytes(buffer))
