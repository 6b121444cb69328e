"""The parts that both kinds of clients on HTTP share: a connection to the daemon, and the HTTP status of an error.

Needs `epochfence[mcp-http]`.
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
"""Turns the server's header `WWW-Authenticate` into the one for a client."""

_HTTP_ERRORS: Final = range(400, 600)


class User(NamedTuple):
    """A client whose own token passes through to the server. `is_named`: the token says who its user is."""

    user: str
    authorization: str | None
    is_named: bool = False


class Link:
    """A connection to the daemon. It belongs to this event loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self.why = "the server has ended"
        """The error message for requests that still wait when the connection ends."""

    async def send(self, message: Message) -> None:
        """Send a message to the server."""
        with suppress(ConnectionError):
            self._writer.write(_json_of(message) + b"\n")
            await self._writer.drain()

    async def messages(self) -> AsyncIterator[Message]:
        """The server's messages, until it ends. They have masks for halves of characters, which the SDK refuses."""
        with suppress(ConnectionError):
            async for received in lines_of(self._reader):
                line = _line_for(received)
                if line.startswith(END):
                    self.why = line[2:].decode("utf-8", "replace").strip() or self.why  # after the exit code
                    return
                with suppress(ValueError, RecursionError):
                    if isinstance(message := json.loads(masked(line)), dict):
                        yield message

    def close(self) -> None:
        """Close the connection, because the client has gone."""
        self._writer.close()


def _line_for(received: bytes | LongLine) -> bytes:
    """The line itself, or the error that takes the place of an answer over the limit."""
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
    """A message as JSON in UTF-8. Escapes could triple its length, and so exceed the limit."""
    return unmasked(json.dumps(message, separators=(",", ":"), ensure_ascii=False).encode("utf-8", "backslashreplace"))


def json_response(message: Message, status: int = 200, headers: dict[str, str] | None = None) -> Response:
    """A message as the body of a response."""
    return Response(_json_of(message), status, headers, JSONResponse.media_type)


def event_of(message: Message) -> bytes:
    """A message as an event of a stream."""
    return b"event: message\ndata: " + _json_of(message) + b"\n\n"


def refusal(status: int, code: int, text: str, request_id: Any = None) -> Response:
    """An error of the protocol with an HTTP status."""
    return json_response(protocol_error(request_id, code, text), status)


def servers_refusal(answer: Message, challenge: Challenge | None) -> Response | None:
    """The response for an error that the server gave as an HTTP status, or None.

    Without `challenge` the token is not the client's. A 401 would then send the client to a sign-in that cannot help.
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
    elif status != 429:  # a client would take a 404 for the end of its session, and may repeat a call after a 5xx
        return None
    return json_response(answer, status, headers)
