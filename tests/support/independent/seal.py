"""Which decisions count, as protocol.md says it in *The seal*. The model and the checker read by it."""

from __future__ import annotations

from typing import Any, Generic, NamedTuple, TypeVar

Item = TypeVar("Item")


class Head(NamedTuple):
    """The last checkpoint that sealed a run: its seq, and its chain value over the decisions."""

    seq: int
    chain: Any


class Seal(Generic[Item]):
    """Takes the decisions of one partition in the order of their offsets.

    `head` is the checkpoint before the first of them; None where a reader begins in the middle and does not know it.
    `run` is what no checkpoint has ended yet, `void` what counts for nothing. An item is what the user keeps of one.
    `is_cut`: void runs lack their beginning, and it was not decided again yet.
    """

    def __init__(self, head: Head | None) -> None:
        self.head = head
        self.run: list[Item] = []
        self.void: list[Item] = []
        self.first_seq = self.last_seq = 0
        self.void_chains: set[Any] = set()
        self.is_cut = False

    def take(self, item: Item, seq: int, chain: Any = None, continues: Any = None) -> list[Item]:
        """The run that this decision's checkpoint seals, else nothing. `chain` None: it carries no checkpoint."""
        if self.run and seq <= self.last_seq:
            self.drop_run()  # what is unsealed when seq repeats or falls is void
        if not self.run or seq > self.last_seq + 1:
            self.first_seq = seq  # of the unbroken run
        self.run.append(item)
        self.last_seq = seq
        if chain is None:
            return []
        if not self.counts(continues):
            self.void_chains.add(chain)
            self.is_cut |= self.head is not None and self.first_seq > self.head.seq + 1
            self.drop_run()
            return []
        self.head, self.is_cut = Head(seq, chain), False
        sealed, self.run = self.run, []
        return sealed

    def drop_run(self) -> None:
        self.void += self.run
        self.run = []

    def counts(self, continues: Any) -> bool:
        """Whether the run continues the sealed log. If not, it is void, even if it has a checkpoint.

        So is one that continues it and lacks its beginning, which an abort has taken away. One that continues what is
        not there follows upon lost decisions. That is damage and not a seal's matter: such a run counts.
        """
        if self.head is None:
            return True
        if self.first_seq <= self.head.seq:
            return False
        is_next = self.first_seq == self.head.seq + 1
        if continues is None or continues == self.head.chain:
            return continues is None or is_next
        return not is_next and continues not in self.void_chains
