"""The chain: two running SHA-256 values over the decisions and their inputs (protocol, *Checkpoint*)."""

from hashlib import sha256
from typing import Final

from epochfence.protocol.decisions import Chain

START: Final = Chain(bytes(32), bytes(32))
_PIECE_BYTES: Final = 1 << 15


class _Hash:
    """SHA-256 of `first` and of all that is added.

    It hashes in pieces that fit into the CPU's cache. A call for each small part is slower, and so is one copy of a
    whole transaction.
    """

    def __init__(self, first: bytes) -> None:
        self._hash = sha256(first)
        self._parts: list[bytes] = []
        self._bytes = 0

    def add(self, part: bytes) -> None:
        self._parts.append(part)
        self._bytes += len(part)
        if self._bytes >= _PIECE_BYTES:
            self._take_parts()

    def digest(self) -> bytes:
        self._take_parts()
        return self._hash.digest()

    def _take_parts(self) -> None:
        self._hash.update(b"".join(self._parts))
        self._parts = []
        self._bytes = 0


class RunningChain:
    """The chain of one partition. `head` has the values after the last transaction."""

    def __init__(self, head: Chain = START) -> None:
        self.head = head
        self._decisions = _Hash(head.decisions)
        self._inputs = _Hash(head.inputs)

    def add_decision(self, body: bytes) -> None:
        """Add the Avro bytes of a decision, with decided_at_ms as zero and checkpoint as null."""
        self._decisions.add(body)

    def add_input(self, topic: bytes, offset: int, key: bytes | None, value: bytes | None) -> None:
        """Add the input record of the decision. The hash takes the offset as 8 bytes, big-endian."""
        self._inputs.add(topic)
        self._inputs.add(offset.to_bytes(8, "big"))
        self._inputs.add(key or b"")
        self._inputs.add(value or b"")

    def next_head(self) -> Chain:
        """The head with everything that the current transaction has added."""
        return Chain(self._decisions.digest(), self._inputs.digest())

    def commit(self, head: Chain) -> None:
        """Continue from this head after the commit of its transaction."""
        self.head = head
        self.undo()

    def undo(self) -> None:
        """Drop what the current transaction has added."""
        self._decisions = _Hash(self.head.decisions)
        self._inputs = _Hash(self.head.inputs)
