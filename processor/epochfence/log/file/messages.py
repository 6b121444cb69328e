"""The messages between a client and the processor of a log in a file, on their socket.

A message has its length in four bytes, its kind in one byte, and its content. A client sends SAY for each event. The
processor first sends WELCOME. Then it sends TAKEN or REFUSED for each event to its sender, and DECIDED for each
decision to all clients, in the order of its partition. It sends nothing before it is on the disk.
"""

import struct
from collections.abc import Iterator
from typing import NamedTuple

from epochfence.errors import ClusterError, EpochfenceError, FencedError, LogError, UsageError

VERSION = 1
"""The version of the messages, because a machine may have two versions of the program."""

PING = 254
"""In place of an input: the processor answers TAKEN at once, behind all decisions that it has sent. Its WELCOME says
whether it knows this."""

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
    """An event for the log. Its sender knows it by `number`. `input` is the index in INPUT_TOPICS."""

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
"""bytes are the content of a WELCOME."""


def error_of(exit_code: int, text: str) -> EpochfenceError:
    """The error that another process has raised."""
    return _KINDS.get(exit_code, EpochfenceError)(text)


def _framed(kind: int, content: bytes) -> bytes:
    return _HEAD.pack(len(content), kind) + content


def welcome(content: bytes) -> bytes:
    """The first message of the processor."""
    return _framed(WELCOME, content)


def said(message: EventToAppend) -> bytes:
    """The message for an event."""
    return _framed(SAY, _SAY.pack(message.number, message.input, len(message.key)) + message.key + message.value)


def taken(message: Taken) -> bytes:
    """The message for an accepted event."""
    return _framed(TAKEN, _TAKEN.pack(*message))


def refused(message: Refused) -> bytes:
    """The message for a refused event."""
    return _framed(
        REFUSED, _REFUSED.pack(message.number, message.error.exit_code) + str(message.error).encode("utf-8", "replace")
    )


def decided(message: DecisionRecord) -> bytes:
    """The message for a decision."""
    head = _DECIDED.pack(message.partition, message.offset, message.timestamp_ms, len(message.key))
    return _framed(DECIDED, head + message.key + message.value)


class Messages:
    """Joins received bytes to messages."""

    def __init__(self) -> None:
        self._pieces = bytearray()

    def of(self, piece: bytes | memoryview) -> Iterator[Message]:
        """The messages that are complete now. Raises ClusterError for bytes that this program never sends."""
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
