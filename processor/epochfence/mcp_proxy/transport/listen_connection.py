"""The HTTP listener's connection to the proxy daemon, and helpers for building HTTP responses.

The listener (`--listen`) is a separate process. It talks to the daemon over the socket protocol described in `pipe`.
Requires `epochfence[mcp-http]`.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from epochfence.errors import EpochfenceError, extra
from epochfence.logger import Logger
from epochfence.mcp_proxy.pipe import END_MARKER, connect_to_daemon
from epochfence.mcp_proxy.state_directory import get_daemon_files
from epochfence.mcp_proxy.transport import messages as rpc
from epochfence.mcp_proxy.transport.invalid_unicode import mask_surrogates, unmask_surrogates
from epochfence.mcp_proxy.transport.messages import OversizedLine, RpcMessage, get_object

with extra("mcp-http"):
    from starlette.responses import JSONResponse, Response

log = Logger()

Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]
ChallengeRewriter = Callable[[str], str]
"""Rewrites the upstream server's `WWW-Authenticate` header for the proxy's clients."""

WITHHELD_REASON: Final = "the proxy cannot serve this client now. The reason is in its log"
"""For a client that has not shown the shared token, since a reason can name files, tools and variables."""
_HTTP_ERROR_STATUSES: Final = range(400, 600)


class HttpUser(NamedTuple):
    """A client whose token is forwarded upstream. `is_named` is True if `user` comes from trusted JWT claims."""

    user: str
    authorization: str | None
    is_named: bool = False


class DaemonConnection:
    """A connection to the daemon, and through it to one upstream server. Bound to the current event loop."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, hides_reason: bool = False
    ) -> None:
        self._hides_reason = hides_reason
        self._reader = reader
        self._writer = writer
        self.close_reason = "the server has ended"  # the error for requests still open when the connection closes

    async def send(self, message: RpcMessage) -> None:
        with suppress(ConnectionError):
            self._writer.write(_encode_json(message) + b"\n")
            await self._writer.drain()

    async def messages(self) -> AsyncIterator[RpcMessage]:
        """Yield the server's messages until it exits. Lone surrogates are masked, because the SDK rejects them."""
        with suppress(ConnectionError):
            async for line in rpc.read_lines(self._reader):
                if isinstance(line, OversizedLine):
                    _, error_for_client = line.build_errors("server")
                    line = error_for_client or b""  # only a response is replaced. Anything else is dropped
                if line.startswith(END_MARKER):
                    # The reason follows the marker byte and the one-digit exit code.
                    if reason := line[2:].decode("utf-8", "replace").strip():
                        self.close_reason = WITHHELD_REASON if self._hides_reason else reason
                    return
                with suppress(ValueError, RecursionError):
                    if isinstance(message := json.loads(mask_surrogates(line)), dict):
                        yield message

    def close(self) -> None:
        """Close the connection, which tells the daemon that the client has left."""
        self._writer.close()


DaemonConnector = Callable[[HttpUser | None], Awaitable[DaemonConnection]]


async def open_daemon_connection(
    config_path: Path, user: HttpUser | None, *, hides_reason: bool = False
) -> DaemonConnection:
    """Have the daemon start a server for this client. Raises EpochfenceError."""
    forwarded_user = None if user is None else user._asdict()
    connect = partial(connect_to_daemon, wants_exit_reason=True, forwarded_user=forwarded_user)
    try:
        files = get_daemon_files(config_path).create()
        daemon_socket = await asyncio.get_running_loop().run_in_executor(None, connect, config_path, files)
    except (EpochfenceError, OSError) as error:
        log.warning("the daemon cannot be reached", why=str(error))
        raise EpochfenceError(WITHHELD_REASON if hides_reason else str(error)) from None
    reader, writer = await asyncio.open_unix_connection(sock=daemon_socket, limit=rpc.MESSAGE_MAX_BYTES)
    return DaemonConnection(reader, writer, hides_reason=hides_reason)


def _encode_json(message: RpcMessage) -> bytes:
    """Encode as UTF-8 JSON without ASCII escaping, which could triple the size and exceed the message limit."""
    text = json.dumps(message, separators=(",", ":"), ensure_ascii=False)
    return unmask_surrogates(text.encode("utf-8", "backslashreplace"))


def json_response(message: RpcMessage, status: int = 200, headers: dict[str, str] | None = None) -> Response:
    return Response(_encode_json(message), status, headers, JSONResponse.media_type)


def encode_sse_event(message: RpcMessage) -> bytes:
    return b"event: message\ndata: " + _encode_json(message) + b"\n\n"


def error_response(status: int, code: int, text: str, request_id: Any = None) -> Response:
    return json_response(rpc.build_rpc_error(request_id, code, text), status)


def to_upstream_http_error(response: RpcMessage, rewrite_challenge: ChallengeRewriter | None) -> Response | None:
    """Turn an upstream authentication error or 429 back into an HTTP error. Return None for anything else.

    `rewrite_challenge` is None if the upstream token is not the client's own. Authentication errors are then not
    converted, because they would prompt a sign-in that cannot help.
    """
    data = get_object(get_object(response, "error"), "data")
    status = data.get("status")
    if rpc.get_transport_fault(response) is None or not isinstance(status, int) or status not in _HTTP_ERROR_STATUSES:
        return None
    headers = {}
    if "challenge" in data:
        if rewrite_challenge is None:
            return None
        headers["WWW-Authenticate"] = rewrite_challenge(str(data["challenge"]))
    elif status == 429 and str(data.get("retry_after", "")).isdecimal():
        headers["Retry-After"] = str(data["retry_after"])
    # Hide other statuses: a client would treat a 404 as an expired session, and might retry a call after a 5xx.
    elif status != 429:
        return None
    return json_response(response, status, headers)
