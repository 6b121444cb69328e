"""The chain: two running SHA-256 values over the decisions and their inputs (protocol, *Checkpoint*)."""

from hashlib import sha256

from epochfence.protocol.decisions import Chain

START = Chain(bytes(32), bytes(32))


class RunningChain:
    """The chain of one partition. `head` has the values after the last transaction."""

    def __init__(self, head: Chain = START) -> None:
        self.head = head
        self._decisions: list[bytes] = []
        self._inputs: list[bytes] = []

    def add_decision(self, body: bytes) -> None:
        """Add the Avro bytes of a decision, with decided_at_ms as zero and checkpoint as null."""
        self._decisions.append(body)

    def add_input(self, topic: bytes, offset: int, key: bytes | None, value: bytes | None) -> None:
        """Add the input record of the decision. The hash takes the offset as 8 bytes, big-endian."""
        self._inputs += (topic, offset.to_bytes(8, "big"), key or b"", value or b"")

    def next_head(self) -> Chain:
        """The head with everything that the current transaction has added."""
        return Chain(
            sha256(self.head.decisions + b"".join(self._decisions)).digest(),
            sha256(self.head.inputs + b"".join(self._inputs)).digest(),
        )

    def commit(self, head: Chain) -> None:
        """Continue from this head after the commit of its transaction."""
        self.head = head
        self.undo()

    def undo(self) -> None:
        """Drop what the current transaction has added."""
        self._decisions.clear()
        self._inputs.clear()
