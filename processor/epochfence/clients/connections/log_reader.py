"""The questions that clients ask about the past of a log, beyond what every `Connection` answers.

The connections of this project are LogReaders. A connection of a user's own class need not be one: `reader_of` gives
it a default for each method that it lacks. So no client has to ask what its connection can do.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from epochfence.errors import UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.records import CallRecord

_ASSUMED_MAX_BODY_BYTES = 200_000


class Batch(NamedTuple):
    """Some committed decisions. The decisions of one partition are in the order of `seq`.

    `next_offsets`: for each partition in the batch, the offset after its last record. `caught_up`: all decisions that
    were committed at the begin of the reading have been returned, with this batch. It stays True from then on.
    """

    decisions: list[CommittedDecision]
    next_offsets: Mapping[int, int]
    caught_up: bool

    @property
    def read_to(self) -> Mapping[int, int]:
        """For each partition in the batch, the offset before which all decisions that count were returned."""
        return self.next_offsets


class BatchPastVoid(Batch):
    """A batch whose reading has passed void decisions. A later reading must begin before them, at `next_offsets`."""

    passed: Mapping[int, int]

    @property
    def read_to(self) -> Mapping[int, int]:
        """For each partition in the batch, the offset before which all decisions that count were returned."""
        return {**self.next_offsets, **self.passed}


class LogReader:
    """Searches a log. Each method here is the default, for a log that cannot do this search.

    A search raises ClusterError if the cluster does not answer, and LogError if records are missing or cannot be read.
    """

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """The decisions about the same call before `found`: from the opening, up to the first that is `enough`."""
        return []

    async def decisions_near(self, found: CommittedDecision, back: int) -> list[CommittedDecision]:
        """The decisions with the same call_id among about `back` decisions before `found`, oldest first.

        This only saves time, because one read of many decisions is cheaper than a search for each. So the list may be
        incomplete: old decisions are left out above NEARBY_BYTES, and all of them if they are in memory.
        """
        return []

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """A first batch of `read` that ends near the end of the log.

        It has only the decisions about calls that are open or need a user. The default skips nothing.
        """
        return Batch([], {}, caught_up=False)

    async def open_work(self, start: Mapping[int, int], tool_prefix: str) -> Batch:
        """As `skip_finished`, for a reader that needs only the tools whose names begin with the prefix."""
        return await self.skip_finished(start)

    async def committed_ends(self) -> Mapping[int, int]:
        """For each partition an offset of `decisions`. A reader that has come so far has all that is committed now.

        The default is empty, so a reader only waits until it has caught up once.
        """
        return {}

    async def offsets_at(self, timestamp_ms: int) -> Mapping[int, int]:
        """A start for `read` that misses no decision from this time on. The default is the beginning."""
        return {}

    async def archived_to(self) -> Mapping[int, int]:
        """For each partition the first offset of `decisions`, if the decisions before it are archived. Otherwise empty.

        No archived decision has an open dispatch.
        """
        return {}

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """The calls of the epoch table that are `wanted`. The table may be a second older than the decisions."""
        raise UsageError("this connection cannot list calls")

    async def max_body_bytes(self) -> int:
        """The largest size of arguments and payloads that the processor accepts. A larger answer becomes unknown."""
        return _ASSUMED_MAX_BODY_BYTES

    async def retention_ms(self) -> int | None:
        """The time for which the processor remembers a closed call, or None if the log does not tell it yet."""
        return None


_SEARCHES = [name for name in vars(LogReader) if not name.startswith("_")]


def reader_of(connection: object) -> LogReader:
    """The searches of a connection, with the defaults for those that it lacks."""
    if isinstance(connection, LogReader):
        return connection
    reader = LogReader()
    for name in _SEARCHES:
        if hasattr(connection, name):
            setattr(reader, name, getattr(connection, name))
    return reader
