"""A partition's hash chain: one running SHA-256 over its decisions, and one over their input records.

For each transaction, `new head = SHA-256(old head + the transaction's records)`. The head is stored in the
transaction's checkpoint, so that an audit can detect altered or missing records (docs/protocol.md, "Checkpoint").
"""

from hashlib import sha256
from typing import Final

from librt.strings import BytesWriter, write_i64_be

from epochfence.protocol.decisions import Chain

INITIAL_CHAIN: Final = Chain(bytes(32), bytes(32))
_CHUNK_BYTES: Final = 1 << 15


class _BufferedHash:
    """A SHA-256 that buffers its input into chunks that fit the CPU cache.

    This is faster than both one update per small part and joining a whole transaction.
    """

    def __init__(self, seed: bytes) -> None:
        self._hash = sha256(seed)
        self._buffer = BytesWriter()

    def add(self, part: bytes) -> None:
        self._buffer.write(part)
        if len(self._buffer) >= _CHUNK_BYTES:
            self._flush()

    def add_offset(self, offset: int) -> None:
        write_i64_be(self._buffer, offset)

    def digest(self) -> bytes:
        self._flush()
        return self._hash.digest()

    def _flush(self) -> None:
        self._hash.update(self._buffer.getvalue())
        self._buffer.truncate(0)


class RunningChain:
    """The chain of one partition. `head` holds the hashes as of the last commit."""

    def __init__(self, head: Chain = INITIAL_CHAIN) -> None:
        self.head = head
        self._decisions = _BufferedHash(head.decisions)
        self._inputs = _BufferedHash(head.inputs)

    def add_decision(self, body: bytes) -> None:
        """Add the Avro bytes of a decision, with decided_at_ms as zero and checkpoint as null."""
        self._decisions.add(body)

    def add_input(self, topic: bytes, offset: int, key: bytes | None, value: bytes | None) -> None:
        self._inputs.add(topic)
        self._inputs.add_offset(offset)
        self._inputs.add(b"" if key is None else key)
        self._inputs.add(b"" if value is None else value)

    def compute_next_head(self) -> Chain:
        return Chain(self._decisions.digest(), self._inputs.digest())

    def commit(self, head: Chain) -> None:
        """Advance to `head` once its transaction has committed."""
        self.head = head
        self.roll_back()

    def roll_back(self) -> None:
        """Drop what the current transaction has added."""
        self._decisions = _BufferedHash(self.head.decisions)
        self._inputs = _BufferedHash(self.head.inputs)
