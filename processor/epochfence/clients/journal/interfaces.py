"""Interfaces of the journals that keep a restarted client from repeating work.

A gateway runs tools and uses a `StartJournal`. It records a start before running the tool, then the result (`answer`),
and marks the entry as settled once it has read the processor's decision about that result. Gateways with the same
`runner` name share their starts, and `owner` identifies one of them. A compensator runs undos and records completed
ones in a `DoneJournal`.

All methods block, so call them in a thread. Writes are atomic, and durable on return. Entries are scoped to the id of
the `decisions` topic, because fence tokens and compensation keys contain offsets, which repeat if the topic is
recreated.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

from epochfence.clients.token import FenceToken
from epochfence.protocol.vocabulary import Outcome


class Start(NamedTuple):
    """One execution of a tool. `released_at_ms` is the broker timestamp of its dispatch, if known."""

    call_id: str
    token: FenceToken
    execution_id: str
    released_at_ms: int | None = None


class RecordedAnswer(NamedTuple):
    """The result of an execution. It keeps its `event_id` when resent."""

    event_id: str
    outcome: Outcome
    payload: bytes | None


class Entry(NamedTuple):
    """A recorded start, with the gateway that recorded it and its result, if any."""

    start: Start
    owner: str
    answer: RecordedAnswer | None


class Done(NamedTuple):
    """A completed undo: its compensation key, execution id and result payload."""

    key: str
    execution_id: str
    payload: bytes | None


class Positions(Protocol):
    """The saved offsets from which a client resumes reading decisions after a restart."""

    def positions(self) -> dict[int, int]:
        """Return the saved offset of each partition that has one."""

    def move(self, next_offsets: Mapping[int, int]) -> None:
        """Save new offsets for these partitions."""


class StartJournal(Positions, Protocol):
    """One gateway's access to the starts of its runner.

    Once another process takes over the `owner` name, every write raises FencedError.
    """

    def unsettled(self) -> list[Entry]:
        """Return this owner's unsettled entries."""

    def begin(self, starts: Sequence[Start]) -> list[Entry | None]:
        """Record starts, at most one per call_id and token. For each, return:

        - None if it was recorded and the tool may run;
        - the existing entry, possibly another gateway's, if it is a duplicate;
        - an entry with the same start if it was recorded, but a failover may have lost an earlier one. The owner must
          still report a result for it.
        """

    def begin_again(self, start: Start) -> None:
        """Assign a new execution_id to this owner's entry for the token, which must have no result yet."""

    def answer(self, answers: Sequence[tuple[Start, RecordedAnswer]]) -> None:
        """Record results for this owner's starts, replacing any earlier ones."""

    def settle(self, starts: Sequence[Start], now_ms: int) -> None:
        """Mark starts whose results have been decided. Their entries still block duplicate starts."""

    def forget(self, settled_before_ms: int) -> int:
        """Delete entries settled before this time, and return the count."""


class DoneJournal(Positions, Protocol):
    """Completed undos by compensation key. All compensators of a topic share them, but not their positions."""

    def done(self, keys: Sequence[str]) -> list[Done | None]:
        """Return each key's entry, or None if its undo has not completed."""

    def finish(self, done: Sequence[Done], now_ms: int) -> list[Done]:
        """Record completed undos, and return the stored entry for each key. The first write wins."""

    def forget(self, done_before_ms: int) -> int:
        """Delete entries completed before this time, and return the count."""


@runtime_checkable
class SupportsErase(Protocol):
    """A StartJournal or DoneJournal that can erase results, which may contain personal data."""

    def erase(self, entries: Sequence[Any]) -> None:
        """Erase the results of settled starts or completed undos, but keep the entries. The log has a copy."""


class CompensatorJournal(Protocol):
    """The part of a journal that a compensator uses."""

    def done_keys(self, topic_id: str, name: str) -> DoneJournal:
        """Open a compensator's journal."""


class Journal(CompensatorJournal, Protocol):
    """Storage that outlives the process: a file, or a database shared by several machines."""

    def starts(self, topic_id: str, runner: str, owner: str) -> StartJournal:
        """Open a gateway's journal, fencing any earlier process with the same `owner`."""
