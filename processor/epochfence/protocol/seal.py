"""Filter out decisions left behind by partly visible Kafka transactions.

A delayed commit or abort request can end a producer's *next* transaction, exposing or losing part of it. So each
transaction ends with a checkpoint, and readers buffer a *run* of decisions until its checkpoint *seals* it. Decisions
that are discarded instead are *void*: clients must not act on them, and the processor decides their inputs again.

Decisions are numbered by `seq`. With `*` for a checkpoint, in `1 2* 3 4 3 4 5*` the first `3 4` is void: the processor
has started over. Even a run with a checkpoint is void if it does not extend the sealed ones (`_is_void_run`).
"""

from typing import Final, Generic, NamedTuple, TypeVar

from epochfence.protocol.decisions import Checkpoint

Item = TypeVar("Item")
_METADATA_PREFIX: Final = "after seq "


class SealHead(NamedTuple):
    """The newest checkpoint that has sealed a run."""

    seq: int
    chain: bytes | None
    """The hash chain over the decisions, or None if unknown."""

    def __str__(self) -> str:
        """Format as metadata for the consumer group's committed offsets."""
        return f"{_METADATA_PREFIX}{self.seq} {(self.chain or b'').hex()}"


def parse_metadata_seq(metadata: str | None) -> int | None:
    """Return the seq from offset metadata written by `SealHead.__str__`, or None."""
    if not metadata or not metadata.startswith(_METADATA_PREFIX):
        return None
    seq = metadata.removeprefix(_METADATA_PREFIX).partition(" ")[0]
    return int(seq) if seq.isdecimal() else None


class Seal(Generic[Item]):
    """Buffers one partition's decisions, added in offset order, until they are sealed or void.

    `Item` is the caller's representation of a decision. `head` is the checkpoint before the first decision. Without it,
    the first run that ends in a checkpoint is trusted, unless the reader begins `at_log_start` and checkpoints are
    linked.
    """

    def __init__(self, head: SealHead | None = None, *, at_log_start: bool = False) -> None:
        self.head = head
        self._at_log_start = at_log_start
        self.unsealed: list[Item] = []
        self.lost_seq: int | None = None
        """The start of a permanent gap, in or before the newest sealed run. The reader should fail at once."""
        self.trailing_gap_seq: int | None = None
        """The start of a gap that only void runs follow. The processor may yet fill it, so the reader can read on."""
        self.broken_run_count = 0
        """Void runs that are no zombie's: one that continues the head but has a gap, and its successors."""
        self._first_seq = 0
        self._last_seq = 0
        self._first_skipped_seq: int | None = None
        self._void: list[Item] = []
        self._void_chain: bytes | None = None
        """The chain hash of the newest void checkpoint."""

    def add(self, item: Item, seq: int, checkpoint: Checkpoint | None) -> list[Item]:
        """Add the next decision. Return the run that it seals, or an empty list."""
        if self.unsealed and seq <= self._last_seq:
            self._void_current_run()
        if not self.unsealed:
            self._first_seq, self._first_skipped_seq = seq, None
        elif seq != self._last_seq + 1 and self._first_skipped_seq is None:
            self._first_skipped_seq = self._last_seq + 1
        self.unsealed.append(item)
        self._last_seq = seq
        if checkpoint is None:
            return []
        if self.head is None and self._at_log_start and checkpoint.continues is not None:
            self.head = SealHead(0, bytes(32))
        missing_seq = self._first_skipped_seq
        if self.head is not None and self._first_seq > self.head.seq + 1:
            missing_seq = self.head.seq + 1  # the first gap is before the run
        if self._is_void_run(checkpoint):
            self._record_void_checkpoint(checkpoint, missing_seq)
            self._void_current_run()
            return []
        self.lost_seq, self.trailing_gap_seq = missing_seq, None
        self.broken_run_count = 0
        self.head = SealHead(seq, checkpoint.chain.decisions)
        sealed, self.unsealed = self.unsealed, []
        return sealed

    def drain_void(self) -> list[Item]:
        void, self._void = self._void, []
        return void

    def _record_void_checkpoint(self, checkpoint: Checkpoint, missing_seq: int | None) -> None:
        head = self.head
        assert head is not None
        if self._first_seq > head.seq:  # a repetition hides nothing, even if it is incomplete
            if self.trailing_gap_seq is None:
                self.trailing_gap_seq = missing_seq
            if checkpoint.continues == head.chain:
                self.broken_run_count = 1
            elif self.broken_run_count and checkpoint.continues == self._void_chain:
                self.broken_run_count += 1
        self._void_chain = checkpoint.chain.decisions

    def _void_current_run(self) -> None:
        self._void += self.unsealed
        self.unsealed = []

    def _is_void_run(self, checkpoint: Checkpoint) -> bool:
        """Whether the run fails to extend the head. Each checkpoint names the hash of the one that it `continues`."""
        head = self.head
        if head is None:
            return False
        if self._first_seq <= head.seq:
            return True  # it repeats sealed decisions
        previous_chain = checkpoint.continues
        if previous_chain is None or head.chain is None:
            return False  # nothing to compare: version 1 of the protocol does not link its checkpoints
        is_complete = self._first_seq == head.seq + 1 and self._first_skipped_seq is None
        if previous_chain == head.chain:
            return not is_complete  # the head's next transaction, of which a delayed abort may have removed a part
        # The run is void if it continues a rival of the head (there is no gap) or a void checkpoint. Any other was
        # lost in the gap, and clients may have acted on it. So `add` then seals the run and sets `lost_seq`.
        return is_complete or previous_chain == self._void_chain
