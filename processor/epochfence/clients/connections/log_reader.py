"""Optional queries on a log's history, beyond the required `Connection` interface.

The built-in connections subclass `LogReader`. A user-defined connection need not: `as_log_reader` supplies a default
for each missing method, so clients never have to test for capabilities.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from epochfence.errors import UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import RULES_VERSION

_ASSUMED_MAX_BODY_BYTES = 200_000


class Batch(NamedTuple):
    """A batch of committed decisions, ordered by `seq` within each partition.

    `next_offsets` has the offset at which to resume each partition in the batch. `caught_up` becomes True, and stays
    so, once every decision committed before the read started has been returned.
    """

    decisions: list[CommittedDecision]
    next_offsets: Mapping[int, int]
    caught_up: bool

    @property
    def read_to(self) -> Mapping[int, int]:
        """For each partition in the batch, the offset below which all valid decisions have been returned."""
        return self.next_offsets


class BatchWithVoidTail(Batch):
    """A batch whose scan ended in *void* decisions, which got no checkpoint and are left out of `decisions`.

    If offsets 10 and 11 are void, a resumed read must start at 10 (`next_offsets`), but `read_to` is 12.
    """

    scanned_to: Mapping[int, int]  # not a field of the tuple: assign it after construction

    @property
    def read_to(self) -> Mapping[int, int]:
        return {**self.next_offsets, **self.scanned_to}


class LogReader:
    """History queries, each with a default for logs that do not support it.

    Queries raise ClusterError if the cluster does not respond, and LogError if records are missing or unreadable.
    """

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """Return the call's decisions before `found`, oldest first. Stop after the first that satisfies `enough`."""
        return []

    async def decisions_near(self, found: CommittedDecision, back: int) -> list[CommittedDecision]:
        """Prefetch the call's decisions among roughly `back` records before `found`, oldest first. May omit any."""
        return []

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """Fast-forward to near the end of the log. Continue with `read` from the batch's `next_offsets`.

        The batch has only the decisions about calls that are open or need an operator. The default skips nothing.
        """
        return Batch([], {}, caught_up=False)

    async def open_work(self, start: Mapping[int, int], tool_prefix: str) -> Batch:
        """Like `skip_finished`, for a reader that needs only the tools whose names start with `tool_prefix`."""
        return await self.skip_finished(start)

    async def committed_ends(self) -> Mapping[int, int]:
        """Fetch the offsets that a reader must reach to have seen every decision committed so far.

        With the empty default, a reader waits only for its initial catch-up.
        """
        return {}

    async def is_last_decision(self, call_id: str, partition: int, seq: int) -> bool:
        """Whether no decision about the id has been committed after `seq`, or is awaited on this connection.

        It writes nothing and searches nothing, so False may also mean "unknown".
        """
        return False

    async def offsets_at(self, timestamp_ms: int) -> Mapping[int, int]:
        """Fetch start offsets for `read` that cover all decisions since `timestamp_ms`. Defaults to the beginning."""
        return {}

    async def archived_to(self) -> Mapping[int, int]:
        """Fetch the offsets below which decisions are archived, or an empty mapping if there is no archive.

        Archived decisions have no pending tool run or undo.
        """
        return {}

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """Fetch the latest state of the calls that match `wanted`. It may lag the decisions by a second."""
        raise UsageError("this connection cannot list calls")

    async def max_body_bytes(self) -> int:
        """Fetch the processor's size limit for arguments and payloads."""
        return _ASSUMED_MAX_BODY_BYTES

    async def retention_ms(self) -> int | None:
        """Fetch how long the processor retains closed calls, or None if that is not known yet."""
        return None

    async def rules_version(self) -> int:
        """Fetch the version of the rules under which the log was last decided. The processor may be newer by now."""
        return RULES_VERSION


_QUERY_METHODS = [name for name in vars(LogReader) if not name.startswith("_")]


def as_log_reader(connection: object) -> LogReader:
    """Adapt a connection to `LogReader`, using the defaults for the methods that it does not implement."""
    if isinstance(connection, LogReader):
        return connection
    reader = LogReader()
    for name in _QUERY_METHODS:
        if hasattr(connection, name):
            setattr(reader, name, getattr(connection, name))
    return reader
