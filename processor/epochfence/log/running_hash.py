"""A partition's hash chain: one running SHA-256 over its decisions, and one over their input records.

For each transaction, `new head = SHA-256(old head + the transaction's records)`. The head is stored in the
transaction's checkpoint, so that an audit can detect altered or missing records (docs/protocol.md, "Checkpoint").
"""

from hashlib import sha256
from typing import Final

from epochfence.protocol.decisions import Chain

START: Final = Chain(bytes(32), bytes(32))
_PIECE_BYTES: Final = 1 << 15


class _Hash:
    """A SHA-256 that buffers its input into chunks that fit the CPU cache.

    This is faster than both one update per small part and joining a whole transaction.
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
    """The chain of one partition. `head` holds the hashes as of the last commit."""

    def __init__(self, head: Chain = START) -> None:
        self.head = head
        self._decisions = _Hash(head.decisions)
        self._inputs = _Hash(head.inputs)

    def add_decision(self, body: bytes) -> None:
        """Add the Avro bytes of a decision, with decided_at_ms as zero and checkpoint as null."""
        self._decisions.add(body)

    def add_input(self, topic: bytes, offset: int, key: bytes | None, value: bytes | None) -> None:
        self._inputs.add(topic)
        self._inputs.add(offset.to_bytes(8, "big"))
        self._inputs.add(key or b"")
        self._inputs.add(value or b"")

    def next_head(self) -> Chain:
        return Chain(self._decisions.digest(), self._inputs.digest())

    def commit(self, head: Chain) -> None:
        """Advance to `head` once its transaction has committed."""
        self.head = head
        self.undo()

    def undo(self) -> None:
        """Drop what the current transaction has added."""
        self._decisions = _Hash(self.head.decisions)
        self._inputs = _Hash(self.head.inputs)
