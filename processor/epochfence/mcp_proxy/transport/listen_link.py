"""The HTTP listener's connection to the proxy daemon, and helpers for building HTTP responses.

The listener (`--listen`) is a separate process that talks to the daemon over the socket protocol described in `pipe`.
Used by both `listen_sessions` and `listen_requests`. Requires `epochfence[mcp-http]`.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from epochfence.errors import extra
from epochfence.mcp_proxy.pipe import END, link_to_daemon
from epochfence.mcp_proxy.state_directory import place_of
from epochfence.mcp_proxy.transport import messages
from epochfence.mcp_proxy.transport.invalid_unicode import masked, unmasked
from epochfence.mcp_proxy.transport.messages import LongLine, Message, fault_of, lines_of, object_in, protocol_error

with extra("mcp-http"):
    from starlette.responses import JSONResponse, Response

Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]
Challenge = Callable[[str], str]
"""Rewrites the upstream server's `WWW-Authenticate` header for the proxy's clients."""

_HTTP_ERRORS: Final = range(400, 600)


class User(NamedTuple):
    """A client whose token is forwarded upstream. `is_named` is True if `user` comes from trusted JWT claims."""

    user: str
    authorization: str | None
    is_named: bool = False


class Link:
    """A connection to the daemon, and through it to one upstream server. Bound to the current event loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self.why = "the server has ended"
        """The error message for requests still pending when the connection closes."""

    async def send(self, message: Message) -> None:
        with suppress(ConnectionError):
            self._writer.write(_json_of(message) + b"\n")
            await self._writer.drain()

    async def messages(self) -> AsyncIterator[Message]:
        """Yield the server's messages until it exits. Lone surrogates are masked, because the SDK rejects them."""
        with suppress(ConnectionError):
            async for received in lines_of(self._reader):
                line = _line_for(received)
                if line.startswith(END):
                    # The reason follows the marker byte and the one-digit exit code.
                    self.why = line[2:].decode("utf-8", "replace").strip() or self.why
                    return
                with suppress(ValueError, RecursionError):
                    if isinstance(message := json.loads(masked(line)), dict):
                        yield message

    def close(self) -> None:
        """Close the connection, which tells the daemon that the client has left."""
        self._writer.close()


def _line_for(received: bytes | LongLine) -> bytes:
    """Return a normal line unchanged, an error for an oversized response, or `b""` for any other oversized line."""
    if isinstance(received, LongLine):
        _, onward = received.errors("server")
        return onward or b""
    return received


Connect = Callable[[User | None], Awaitable[Link]]


async def open_link(config: Path, user: User | None, *, observe: bool = False) -> Link:
    """Connect to the daemon, which starts a server for this client. Raises EpochfenceError."""
    passed = None if user is None else user._asdict()
    connect = partial(link_to_daemon, config, place_of(config).make(), observe=observe, says_why=True, passed=passed)
    link = await asyncio.get_running_loop().run_in_executor(None, connect)
    return Link(*await asyncio.open_unix_connection(sock=link, limit=messages.MESSAGE_MAX_BYTES))


def _json_of(message: Message) -> bytes:
    """Encode as UTF-8 JSON without ASCII escaping, which could triple the size and exceed the message limit."""
    return unmasked(json.dumps(message, separators=(",", ":"), ensure_ascii=False).encode("utf-8", "backslashreplace"))


def json_response(message: Message, status: int = 200, headers: dict[str, str] | None = None) -> Response:
    return Response(_json_of(message), status, headers, JSONResponse.media_type)


def event_of(message: Message) -> bytes:
    return b"event: message\ndata: " + _json_of(message) + b"\n\n"


def refusal(status: int, code: int, text: str, request_id: Any = None) -> Response:
    """Build an HTTP response containing a JSON-RPC error."""
    return json_response(protocol_error(request_id, code, text), status)


def servers_refusal(answer: Message, challenge: Challenge | None) -> Response | None:
    """Turn an upstream authentication error or 429 back into an HTTP error. Return None for anything else.

    `rewrite_challenge` is None if the upstream token is not the client's own. Authentication errors are then not
    converted, because they would prompt a sign-in that cannot help.
    """
    data = object_in(object_in(answer, "error"), "data")
    status = data.get("status")
    headers = {}
    if fault_of(answer) is None or not isinstance(status, int) or status not in _HTTP_ERRORS:
        return None
    if "challenge" in data:
        if challenge is None:
            return None
        headers["WWW-Authenticate"] = challenge(str(data["challenge"]))
    elif status == 429 and str(data.get("retry_after", "")).isdecimal():
        headers["Retry-After"] = str(data["retry_after"])
    # Hide other statuses: a client would treat a 404 as an expired session, and might retry a call after a 5xx.
    elif status != 429:
        return None
    return json_response(answer, status, headers)
