"""The socket protocol between clients and the processor of a SQLite log.

A frame is a 4-byte payload length, a 1-byte kind and the payload.

- The processor opens each connection with WELCOME.
- A client sends APPEND for each event, and receives ACK or NACK.
- The processor broadcasts each DECISION to all clients, in partition order.

Nothing is acknowledged or broadcast before it is durable.
"""

import struct
from collections.abc import Iterator
from typing import NamedTuple

from epochfence.errors import ClusterError, EpochfenceError, FencedError, LogError, UsageError

VERSION = 1
"""The protocol version. Client and processor may come from different releases."""

PING = 254
"""The `topic_index` of a ping, which is acknowledged at once, after all decisions sent so far.

WELCOME says whether the processor supports it.
"""

WELCOME, SAY, TAKEN, REFUSED, DECIDED = b"wstrd"
LONGEST = 64 << 20
_HEAD = struct.Struct(">IB")
_SAY = struct.Struct(">QBI")
_TAKEN = struct.Struct(">QIQ")
_REFUSED = struct.Struct(">QB")
_DECIDED = struct.Struct(">IQqI")
_KINDS: dict[int, type[EpochfenceError]] = {
    kind.exit_code: kind for kind in (EpochfenceError, UsageError, ClusterError, LogError, FencedError)
}


class EventToAppend(NamedTuple):
    """A request to append an event to INPUT_TOPICS[topic_index]."""

    number: int
    input: int
    key: bytes
    value: bytes


class Taken(NamedTuple):
    """The event is in the log and decided."""

    number: int
    partition: int
    offset: int


class Refused(NamedTuple):
    """The event is not in the log."""

    number: int
    error: EpochfenceError


class DecisionRecord(NamedTuple):
    """A record of `decisions`."""

    partition: int
    offset: int
    timestamp_ms: int
    key: bytes
    value: bytes


Message = EventToAppend | Taken | Refused | DecisionRecord | bytes
"""Plain bytes are the payload of a WELCOME."""


def error_of(exit_code: int, text: str) -> EpochfenceError:
    """Recreate an error that another process reported."""
    return _KINDS.get(exit_code, EpochfenceError)(text)


def _framed(kind: int, content: bytes) -> bytes:
    return _HEAD.pack(len(content), kind) + content


def welcome(content: bytes) -> bytes:
    return _framed(WELCOME, content)


def said(message: EventToAppend) -> bytes:
    return _framed(SAY, _SAY.pack(message.number, message.input, len(message.key)) + message.key + message.value)


def taken(message: Taken) -> bytes:
    return _framed(TAKEN, _TAKEN.pack(*message))


def refused(message: Refused) -> bytes:
    return _framed(
        REFUSED, _REFUSED.pack(message.number, message.error.exit_code) + str(message.error).encode("utf-8", "replace")
    )


def decided(message: DecisionRecord) -> bytes:
    head = _DECIDED.pack(message.partition, message.offset, message.timestamp_ms, len(message.key))
    return _framed(DECIDED, head + message.key + message.value)


class Messages:
    """An incremental parser for the socket's byte stream."""

    def __init__(self) -> None:
        self._pieces = bytearray()

    def of(self, piece: bytes | memoryview) -> Iterator[Message]:
        """Add received bytes and yield each complete message. Raises ClusterError for a malformed frame."""
        self._pieces += piece
        held = self._pieces
        at = 0
        try:
            while len(held) - at >= _HEAD.size:
                length, kind = _HEAD.unpack_from(held, at)
                if length > LONGEST:
                    raise ClusterError("the log's socket has received bytes that are not a message")
                end = at + _HEAD.size + length
                if len(held) < end:
                    break
                content = bytes(held[at + _HEAD.size : end])
                at = end
                yield _read(kind, content)
        finally:
            del held[:at]


def _read(kind: int, content: bytes) -> Message:
    try:
        if kind == SAY:
            number, input, length = _SAY.unpack_from(content)
            key_end = _SAY.size + length
            return EventToAppend(number, input, content[_SAY.size : key_end], content[key_end:])
        if kind == TAKEN:
            return Taken(*_TAKEN.unpack(content))
        if kind == REFUSED:
            number, exit_code = _REFUSED.unpack_from(content)
            return Refused(number, error_of(exit_code, content[_REFUSED.size :].decode("utf-8", "replace")))
        if kind == DECIDED:
            partition, offset, timestamp_ms, length = _DECIDED.unpack_from(content)
            key_end = _DECIDED.size + length
            return DecisionRecord(partition, offset, timestamp_ms, content[_DECIDED.size : key_end], content[key_end:])
        if kind == WELCOME:
            return content
    except struct.error:
        pass
    raise ClusterError("the log's socket has received bytes that are not a message")
