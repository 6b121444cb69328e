"""`Decisions` reads committed decisions, or applies each of them exactly once to a database."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, ParamSpec, Protocol, TypeVar, runtime_checkable

from epochfence.clients.connections.interface import Batch, Connection
from epochfence.clients.reading.decision_filter import EVERY_DECISION, DecisionFilter
from epochfence.errors import LogError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.system.lazy_types import lazy_type
from epochfence.system.threads import in_thread

if TYPE_CHECKING:  # SQLAlchemy needs epochfence[sql]
    from sqlalchemy import Engine

    from epochfence.clients.reading.sql_view import Handler, ViewPositions
else:
    Engine = lazy_type("sqlalchemy", "Engine")
    Handler = lazy_type("epochfence.clients.reading.sql_view", "Handler")

Value = TypeVar("Value")
Parameters = ParamSpec("Parameters")

BATCH_MAX = 500
"""The largest number of decisions in one transaction."""


class SharedBatches(Protocol):
    """Decisions of the partitions that a Kafka group has assigned to this process."""

    async def next(self) -> Batch:
        """Return the new decisions after a tenth of a second at most. Raises ClusterError or LogError."""

    async def read_from_positions(self) -> None:
        """Ask again where each partition begins, and read from there."""

    async def close(self) -> None:
        """Leave the group."""


@runtime_checkable
class SharesReading(Protocol):
    """A connection that can share the reading with other processes."""

    def share(self, group: str, positions_of: Callable[[Sequence[int]], Mapping[int, int]]) -> SharedBatches:
        """Join a group of readers that share the partitions. `positions_of` says where each partition begins."""


class Decisions:
    """The committed decisions of a connection's topic that are `wanted`.

    In a program without an event loop, use `epochfence.clients.blocking.Decisions`, or
    `epochfence.clients.reading.listing.list_decisions` to read only.

    Example:

        import asyncio
        from epochfence.clients import Decisions, Planner, connect

        async def main():
            async with connect() as connection, Planner(connection, "agent") as planner:
                await planner.run(lambda run: "seat 12", tool="reserve")
                decisions = Decisions(connection).read(follow=False)
                verdicts = [committed.decision.verdict async for committed in decisions]
            assert verdicts == ["OPEN", "COMMIT"]

        asyncio.run(main())
    """

    def __init__(self, connection: Connection, wanted: DecisionFilter = EVERY_DECISION) -> None:
        self._connection = connection
        self._wanted = wanted

    async def read(
        self, start: Mapping[int, int] | None = None, *, follow: bool = True
    ) -> AsyncIterator[CommittedDecision]:
        """Yield the decisions from the offsets in `start` on. Each partition keeps the order of `seq`.

        The default for a partition is its beginning. With `follow` this does not end, otherwise it ends with the
        decisions that are committed when it begins. Raises ClusterError if the cluster refuses, and LogError if
        decisions are missing or cannot be read.
        """
        async with _reading(self._connection, start or {}) as batches:
            async for batch in batches:
                for committed in batch.decisions:
                    if self._wanted.fits(committed.decision):
                        yield committed
                if batch.caught_up and not follow:
                    return

    async def apply(
        self, engine: "Engine", handler: "Handler", *, view: str, follow: bool = True, shared: bool = False
    ) -> None:
        """Call `handler(connection, decision)` and commit its writes exactly once for each wanted decision.

        - `view`: the name of the position in the database. The reading begins there. Up to 500 decisions of a partition
          and the new position are one transaction.
        - `handler`: runs in a thread. It writes over the given connection and must not commit. Effects in other places
          may happen again.
        - `follow`: if False, return when all decisions are applied that were committed at the begin.
        - `shared`: several processes with the same view share the partitions by a Kafka group (`<prefix>view.<view>`).
          It needs `follow`, and the group's session timeout is `session_timeout_ms`. Without `shared`, several
          processes are correct too, but each reads everything.

        If this is cancelled, it ends after the open transaction. Raises:

        - the errors of the handler and the database
        - LogError if the view's topic was created again, or decisions are missing
        - UsageError if the view has no name, the engine is in AUTOCOMMIT, or `shared` is used without `follow`
        - ClusterError if the cluster refuses
        """
        from epochfence.clients.reading.sql_view import ViewPositions

        if shared and not follow:
            raise UsageError("shared=True needs follow=True, because no process knows when the others are done")
        connection = self._connection
        topic = f"{connection.prefix}decisions"
        topic_id = connection.decisions_topic_id
        stored_view = ViewPositions(engine, view, topic, topic_id, handler, self._wanted)
        await _in_thread_to_the_end(stored_view.create)
        try:
            if shared and isinstance(connection, SharesReading):
                await self._apply_shared(stored_view, connection.share(view, stored_view.positions))
            else:
                await self._apply_all(stored_view, follow)
        except LogError as error:
            raise LogError(f"{error}. {stored_view.describe_positions()}") from None

    async def _apply_all(self, view: "ViewPositions", follow: bool) -> None:
        """Apply the decisions of all partitions, from the positions in the database on."""
        numbers = range(self._connection.partition_count)
        while True:
            positions = await _in_thread_to_the_end(view.positions, numbers)
            async with _reading(self._connection, positions) as batches:
                async for batch in batches:
                    if not await _in_thread_to_the_end(_apply_batch, view, batch):
                        break  # another process has moved the position: read from there
                    if batch.caught_up and not follow:
                        return

    async def _apply_shared(self, view: "ViewPositions", reading: SharedBatches) -> None:
        """Apply the decisions of the partitions that the group gives to this process, without end."""
        try:
            while True:
                batch = await reading.next()
                if not await _in_thread_to_the_end(_apply_batch, view, batch):
                    await reading.read_from_positions()
        finally:
            await reading.close()


@asynccontextmanager
async def _reading(connection: Connection, start: Mapping[int, int]) -> AsyncIterator[AsyncIterator[Batch]]:
    """The batches of a connection from `start` on. Its reading is closed at the end of the block."""
    batches = connection.read(start)
    try:
        yield batches
    finally:
        # A generator that is not closed keeps its consumer open.
        if isinstance(batches, AsyncGenerator):
            await batches.aclose()


def _apply_batch(view: "ViewPositions", batch: Batch) -> bool:
    """Apply a batch. Returns False if the view has another position than the batch."""
    of_partition: dict[int, list[CommittedDecision]] = {}
    for committed in batch.decisions:
        of_partition.setdefault(committed.partition, []).append(committed)
    for number, decisions in of_partition.items():
        for begin in range(0, len(decisions), BATCH_MAX):
            if not view.apply(number, decisions[begin : begin + BATCH_MAX]):
                return False
    return True


async def _in_thread_to_the_end(
    work: Callable[Parameters, Value], *args: Parameters.args, **named: Parameters.kwargs
) -> Value:
    """Run a function in a thread.

    If this is cancelled, it still waits, so that a transaction ends before its caller.
    """
    task = asyncio.ensure_future(in_thread(work, *args, **named))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
