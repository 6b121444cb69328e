"""The rule that says which decisions count (protocol, *The seal*).

A checkpoint seals the unbroken run of `seq` that ends with it. In a sound log a transaction becomes visible as a whole,
so each run is sealed at once. A late request to commit or abort can leave other decisions behind:

- If `seq` repeats or falls, all unsealed decisions before are void. Their inputs are decided again.
- A run that does not continue the sealed log is void, even with a checkpoint. So is every run that continues it.

No client acts on a void decision. If `seq` jumps ahead, decisions are missing. Such a run counts, and `missing` names
the gap, so that the reader can refuse it.
"""

from typing import Final, Generic, NamedTuple, TypeVar

from epochfence.protocol.decisions import Checkpoint

Item = TypeVar("Item")


class Head(NamedTuple):
    """The newest checkpoint that has sealed a run."""

    seq: int
    chain: bytes | None
    """The chain value over the decisions; None if it is not known."""

    def __str__(self) -> str:
        """The text for the metadata of the group's offsets."""
        return f"{_NAMED}{self.seq} {(self.chain or b'').hex()}"


_NAMED: Final = "after seq "


def seq_named_in(metadata: str | None) -> int | None:
    """The seq of the checkpoint that an offset's metadata names, or None."""
    seq = (metadata or "").removeprefix(_NAMED).partition(" ")[0]
    return int(seq) if (metadata or "").startswith(_NAMED) and seq.isdecimal() else None


class Seal(Generic[Item]):
    """Finds the decisions of one partition that count. Give them in the order of their offsets.

    An item is the caller's value for a decision. `head` is the checkpoint before the first decision. If it is not
    known, the first run that ends with a checkpoint counts.
    """

    def __init__(self, head: Head | None = None) -> None:
        self.head = head
        self.unsealed: list[Item] = []
        """The current run. It has no checkpoint yet."""
        self.missing: int | None = None
        """The first missing seq in the newest sealed run or before it, or None."""
        self.cut_off: int | None = None
        """The first missing seq if the later runs are void because of it. None after it was decided again."""
        self._first_seq = 0
        self._last_seq = 0
        """The first and the last seq of the run."""
        self._gap: int | None = None
        """The first missing seq in the run."""
        self._void: list[Item] = []
        self._void_chain: bytes | None = None
        """The chain value of the newest void checkpoint."""

    def take(self, item: Item, seq: int, checkpoint: Checkpoint | None) -> list[Item]:
        """Take the next decision. Returns the run that its checkpoint seals, or an empty list."""
        if self.unsealed and seq <= self._last_seq:
            self._drop()
        if not self.unsealed:
            self._first_seq, self._gap = seq, None
        elif seq != self._last_seq + 1 and self._gap is None:
            self._gap = self._last_seq + 1
        self.unsealed.append(item)
        self._last_seq = seq
        if checkpoint is None:
            return []
        before = self.head
        missing = before.seq + 1 if before is not None and self._first_seq > before.seq + 1 else self._gap
        if self._leads_elsewhere(checkpoint):
            self._void_chain = checkpoint.chain.decisions
            self.cut_off = missing if self.cut_off is None else self.cut_off
            self._drop()
            return []
        self.missing, self.cut_off = missing, None
        self.head = Head(seq, checkpoint.chain.decisions)
        sealed, self.unsealed = self.unsealed, []
        return sealed

    def take_void(self) -> list[Item]:
        """The decisions that became void since the last call of this method."""
        void, self._void = self._void, []
        return void

    def _drop(self) -> None:
        self._void += self.unsealed
        self.unsealed = []

    def _leads_elsewhere(self, checkpoint: Checkpoint) -> bool:
        """Whether the run that ends with this checkpoint does not continue the sealed log."""
        head = self.head
        if head is None:
            return False
        if self._first_seq <= head.seq:
            return True
        continues = checkpoint.continues
        if continues is None or head.chain is None:
            return False
        is_whole = self._first_seq == head.seq + 1 and self._gap is None
        if continues == head.chain:
            return not is_whole  # a late abort has removed the beginning of the run
        # If it continues an unknown checkpoint and begins too late, decisions before it were lost.
        return is_whole or continues == self._void_chain
