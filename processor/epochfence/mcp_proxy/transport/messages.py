"""MCP's messages as lines of JSON: how they are read and written, their size limit, and the transports' own errors.

The fence must tell these errors from a server's answers. After a refusal nothing has happened. After a lost answer the
tool may have had its effect.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from enum import StrEnum
from typing import Any, Final, NamedTuple, Protocol

Message = dict[str, Any]
OURSELVES = {"name": "epochfence", "version": "1"}
OWN_ID = "epochfence-"
"""The first part of the ids of our own requests."""
METHOD_NOT_FOUND: Final = -32601
INVALID_REQUEST: Final = -32600
PARSE_ERROR: Final = -32700
MESSAGE_MAX_BYTES = 256 << 20
"""The longest message, in each direction."""
VERSION_KEY: Final = "io.modelcontextprotocol/protocolVersion"
"""A key in `_meta` of each request of protocol 2026-07-28."""
SENDER_KEYS: Final = (VERSION_KEY, "io.modelcontextprotocol/clientCapabilities", "io.modelcontextprotocol/clientInfo")
"""The keys in `_meta` that describe the sender of a request, in that protocol."""
REQUEST_KEY: Final = "epochfence/request"
"""A key in `_meta` of a log message on its way to `--listen`: the id of its request."""
TRANSPORT_ERROR: Final = -32000

_FAULT_KEY: Final = "epochfence/transport"
_EDGE_BYTES: Final = 1_024
_ID: Final = rb'"id"\s*:\s*(-?\d{1,20}|"[^"\\]*")'
_OTHER: Final = rb'"(?:jsonrpc|method)"\s*:\s*"[^"\\]*"'
_ID_AT_START: Final = re.compile(rb"\A\s*\{\s*(?:%s\s*,\s*)*%s\s*," % (_OTHER, _ID))
_ID_AT_END: Final = re.compile(rb",\s*%s\s*(?:,\s*%s\s*)*\}\s*\Z" % (_ID, _OTHER))
_PARAMS_FIRST: Final = re.compile(rb'\A\s*\{\s*(?:(?:%s|%s)\s*,\s*)*"params"' % (_OTHER, _ID))


class RealServer(Protocol):
    """A real server."""

    async def start(self) -> None:
        """Start the server. Raises ServerNotStartedError."""

    async def send(self, line: bytes) -> None:
        """Send a message to the server. If it has ended, the message is dropped."""

    def lines(self) -> AsyncIterator[bytes]:
        """The server's messages, until it ends."""

    def end_input(self) -> None:
        """Say that no more messages will come. The server may finish its work and end."""

    async def close(self) -> None:
        """End the server, and wait for its end."""


class TransportFault(StrEnum):
    """The reason why a request has no answer of the server."""

    SIGN_IN = "sign-in"
    """The server wants a token, or another one. The request did not run."""
    REFUSED = "refused"
    """The request did not run."""
    LOST = "lost"
    """The request may have run."""


def fault_error(
    request_id: object, fault: TransportFault, text: str, code: int = TRANSPORT_ERROR, **data: Any
) -> dict[str, Any]:
    """A transport's error as the answer to a request."""
    error = {"code": code, "message": text, "data": {**data, _FAULT_KEY: fault.value}}
    return {"jsonrpc": "2.0", "id": request_id, "error": error}


def fault_of(message: dict[str, Any]) -> TransportFault | None:
    """The fault in an answer. None if the answer is the server's own."""
    named = object_in(object_in(message, "error"), "data").get(_FAULT_KEY)
    return next((fault for fault in TransportFault if fault == named), None)


class ServerAnswer(NamedTuple):
    """The real server's answer to a request, and the line that contained it."""

    message: Message
    line: bytes

    @property
    def result(self) -> dict[str, Any]:
        """The result. Empty for a protocol error."""
        return object_in(self.message, "result")

    @property
    def never_ran(self) -> bool:
        """Whether the transport knows that the request did not run."""
        return fault_of(self.message) in (TransportFault.SIGN_IN, TransportFault.REFUSED)

    @property
    def is_lost(self) -> bool:
        """Whether the transport has made this error, because the server's answer was lost. The request may have run."""
        return fault_of(self.message) is TransportFault.LOST


def to_line(message: object) -> bytes:
    """A message as one line of JSON."""
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


def protocol_error(request_id: object, code: int, message: str) -> Message:
    """A protocol error as the answer to a request."""
    return {"jsonrpc": "2.0", "id": request_id, "error": {"code": code, "message": message}}


def message_in(line: bytes) -> Message | None:
    """The message in a server's line, or None. Some servers also print log lines."""
    with suppress(ValueError, RecursionError):
        message = parse_line(line)
        return None if not isinstance(message, dict) else message
    return None


def parse_line(line: bytes) -> Any:
    """Parse a message. Raises ValueError and RecursionError.

    Many servers and clients accept more than Python's parser: invalid UTF-8, control characters, and numbers with
    thousands of digits. A fenced call must not bypass the fence because of these.
    """
    try:
        return json.loads(line)
    except ValueError:
        return json.loads(line.decode("utf-8", "replace"), strict=False, parse_int=_number)


def _number(digits: str) -> float:
    """Parse an integer of JSON. One with more digits than Python accepts becomes a float."""
    try:
        return int(digits)
    except ValueError:
        return float(digits)


def is_id(value: object) -> bool:
    """Whether a value can be the id of a request, or a progress token."""
    return isinstance(value, str | int | float)


def id_text(request_id: object) -> str:
    """The text of an id, for comparisons. Some servers answer request 1 with "1" or 1.0, which the SDKs accept."""
    return str(int(request_id)) if isinstance(request_id, float) and request_id.is_integer() else str(request_id)


def object_in(parent: dict[str, Any], name: str) -> dict[str, Any]:
    """The JSON object with this name. Empty if there is none."""
    value = parent.get(name)
    return value if isinstance(value, dict) else {}


def sender_in(meta: dict[str, Any]) -> dict[str, Any]:
    """The part of a request's `_meta` that describes its sender."""
    return {name: meta[name] for name in SENDER_KEYS if name in meta}


def name_parameter(method: str) -> str | None:
    """The parameter that the header `Mcp-Name` repeats for a method of tasks. The SDK knows the other methods."""
    return "taskId" if method in ("tasks/get", "tasks/update", "tasks/cancel") else None


def too_long(what: str) -> str:
    """The text for a message over the limit."""
    return f"{what} is longer than the limit of {MESSAGE_MAX_BYTES >> 20} MiB"


class LongLine(NamedTuple):
    """A line over the limit. `number`: its id, if that stands at one of its ends, as in the messages of all SDKs."""

    number: object
    is_answer: bool

    def errors(self, sender: str) -> tuple[bytes | None, bytes | None]:
        """The two lines that replace this one: the line back to its sender, and the line onward to its receiver.

        One of them is None. The receiver of an answer gets an error in its place, and any other message is refused to
        its sender. `sender` is "client" or "server", for the error's text.
        """
        if self.is_answer and self.number is not None:
            error = fault_error(self.number, TransportFault.LOST, too_long(f"the answer of the {sender}"))
            return None, json.dumps(error).encode() + b"\n"
        error = fault_error(self.number, TransportFault.REFUSED, too_long("the message"))
        return json.dumps(error).encode() + b"\n", None


async def lines_of(reader: asyncio.StreamReader) -> AsyncIterator[bytes | LongLine]:
    """The lines of a stream. A line over the reader's limit is skipped without being parsed or kept."""
    start = end = b""  # the first and the last bytes of a line that is being skipped
    while True:
        try:
            line = await reader.readuntil(b"\n")
        except asyncio.LimitOverrunError as error:
            part = await reader.readexactly(error.consumed)
            start = start or part[:_EDGE_BYTES]
            end = (end + part[-_EDGE_BYTES:])[-_EDGE_BYTES:]
            del part
            continue
        except asyncio.IncompleteReadError as error:
            line = error.partial
            if not line and not start:
                return
        if start:
            yield long_line(start, end + line[-_EDGE_BYTES:])
        else:
            yield line
        start = end = b""


def long_line(start: bytes, end: bytes) -> LongLine:
    """The facts about a long line that its two ends show."""
    request_id = None
    if match := _ID_AT_START.search(start) or _ID_AT_END.search(end):
        with suppress(ValueError):
            request_id = json.loads(match[1])
    return LongLine(request_id, is_answer=_PARAMS_FIRST.search(start) is None)
