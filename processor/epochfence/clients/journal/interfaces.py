"""The interfaces of the journals of gateways and compensators.

Every method blocks, so call it in a thread. When it returns, its entries are durable. It records all of them or none.

All entries belong to one topic of decisions, by the topic's id. Incarnations are offsets, so after the topic is created
again, tokens and keys repeat. An entry of the old topic must not be used for a new call.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

from epochfence.clients.token import FenceToken
from epochfence.protocol.vocabulary import Outcome


class Start(NamedTuple):
    """One start of a tool.

    `released_at_ms`: the broker's time of its dispatch's decision, or None if it is not known.
    """

    call_id: str
    token: FenceToken
    execution_id: str
    released_at_ms: int | None = None


class RecordedAnswer(NamedTuple):
    """The answer to a start. Each time it is sent, it has the same event_id."""

    event_id: str
    outcome: Outcome
    payload: bytes | None


class Entry(NamedTuple):
    """A recorded start, the gateway that recorded it, and its answer, or None if there is none."""

    start: Start
    owner: str
    answer: RecordedAnswer | None


class Done(NamedTuple):
    """A compensation key that is done, its execution, and the payload of the answer."""

    key: str
    execution_id: str
    payload: bytes | None


class Positions(Protocol):
    """The offsets where the owner begins to read decisions after a restart."""

    def positions(self) -> dict[int, int]:
        """Partition -> offset. Partitions without a position are left out."""

    def move(self, next_offsets: Mapping[int, int]) -> None:
        """Replace the positions of these partitions."""


class StartJournal(Positions, Protocol):
    """The starts of one runner, for one of its gateways (`owner`).

    If another process has taken over the owner's name, every write raises FencedError.
    """

    def unsettled(self) -> list[Entry]:
        """The owner's entries that are not settled."""

    def begin(self, starts: Sequence[Start]) -> list[Entry | None]:
        """Record starts, at most one for each call_id and token.

        For each start it returns None if it is recorded, and otherwise the entry that exists, which may be another
        gateway's. The returned entry may contain the same start. Then the start is recorded, and the owner must answer
        it, but the journal may have forgotten an earlier start of the token.
        """

    def begin_again(self, start: Start) -> None:
        """Give the owner's unanswered entry with this token a new execution_id."""

    def answer(self, answers: Sequence[tuple[Start, RecordedAnswer]]) -> None:
        """Record answers to the owner's starts. A later answer to the same start replaces the earlier one."""

    def settle(self, starts: Sequence[Start], now_ms: int) -> None:
        """Mark starts as settled, because the decisions about their answers were read.

        A second start is still refused.
        """

    def forget(self, settled_before_ms: int) -> int:
        """Delete entries that were settled before this time. Returns their number."""


class DoneJournal(Positions, Protocol):
    """The keys that are done. All compensators of a topic share them, but each has its own positions."""

    def done(self, keys: Sequence[str]) -> list[Done | None]:
        """For each key its entry, or None if it is not done."""

    def finish(self, done: Sequence[Done], now_ms: int) -> list[Done]:
        """Record keys as done. Returns for each key the first entry, which may have another execution."""

    def forget(self, done_before_ms: int) -> int:
        """Delete entries from before this time. Returns their number."""


@runtime_checkable
class ErasesAnswers(Protocol):
    """A StartJournal or a DoneJournal that can drop answers, because they may have personal data."""

    def erase(self, entries: Sequence[Any]) -> None:
        """Drop the answers of settled starts, or of done keys. The log has them. The entries stay."""


class CompensatorJournal(Protocol):
    """The part of a journal that a compensator uses."""

    def done_keys(self, topic_id: str, name: str) -> DoneJournal:
        """The journal of one compensator."""


class Journal(CompensatorJournal, Protocol):
    """A place that survives the process: a file, or a database that several machines share."""

    def starts(self, topic_id: str, runner: str, owner: str) -> StartJournal:
        """The journal of a gateway. From now on, an earlier process with the same owner is fenced."""
