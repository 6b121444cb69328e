"""Stream the processor's committed decisions, or apply each exactly once to a SQL database (`sql_view.py`)."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, ParamSpec, Protocol, TypeVar, runtime_checkable

from epochfence.clients.connections.interface import Batch, Connection, GroupReader, get_stored_log
from epochfence.clients.encryption.detection import get_encryption
from epochfence.clients.misuse import require_attribute
from epochfence.clients.option_rules import check_options
from epochfence.clients.reading.decision_filter import EVERY_DECISION, DecisionFilter
from epochfence.errors import LogError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.system.introspection import lazy_type
from epochfence.system.threads import run_in_thread

if TYPE_CHECKING:  # SQLAlchemy needs epochfence[sql]
    from sqlalchemy import Engine

    from epochfence.clients.reading.sql_view import Handler, SqlView
else:
    Engine = lazy_type("sqlalchemy", "Engine")
    Handler = lazy_type("epochfence.clients.reading.sql_view", "Handler")

Value = TypeVar("Value")
Parameters = ParamSpec("Parameters")

MAX_BATCH_SIZE = 500  # decisions per transaction


@runtime_checkable
class SupportsGroupReading(Protocol):
    def share(self, group: str, positions_of: Callable[[Sequence[int]], Mapping[int, int]]) -> GroupReader:
        """Join a consumer group. `positions_of` returns the start offsets for the assigned partitions."""


class Decisions:
    """Reads the committed decisions that match the filter `wanted`.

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
        require_attribute(connection, "read", "connection", "the connection from `async with connect() as connection`")
        self._connection = connection
        self._filter = wanted

    async def read(
        self, start: Mapping[int, int] | None = None, *, follow: bool = True
    ) -> AsyncIterator[CommittedDecision]:
        """Yield matching decisions from the offsets in `start`, in `seq` order within each partition.

        Partitions not in `start` are read from the beginning. With `follow=False`, stop after the decisions that were
        committed when reading started. Raises ClusterError if the cluster rejects the read, and LogError if decisions
        are missing or unreadable.
        """
        check_options(start=start or None)
        async with _open_batches(self._connection, start or {}) as batches:
            async for batch in batches:
                for committed in batch.decisions:
                    if self._filter.fits(committed.decision):
                        yield committed
                if batch.caught_up and not follow:
                    return

    async def apply(
        self, engine: "Engine", handler: "Handler", *, view: str, follow: bool = True, shared: bool = False
    ) -> None:
        """Call `handler(connection, decision)` for each matching decision, and commit its writes exactly once.

        - `view`: the name under which the offsets are stored. One transaction covers up to 500 decisions of a partition
          and the new offset.
        - `handler`: runs in a thread. It must write through the given connection and must not commit. Side effects
          elsewhere may be repeated.
        - `follow`: if False, return after applying the decisions that were committed at the start.
        - `shared`: split the partitions among processes with the consumer group `<prefix>view.<view>`, which uses
          `session_timeout_ms`. Requires `follow`. Without it, concurrent processes are still safe, but each reads
          everything.

        Cancellation waits for the open transaction. Raises:
        - errors from the handler or the database
        - LogError if the topic was recreated or decisions are missing
        - UsageError if `view` is empty, the engine is in AUTOCOMMIT, or `shared` is used without `follow`
        - ClusterError if the cluster rejects the read
        """
        from epochfence.clients.reading.sql_view import SqlView

        if shared and not follow:
            raise UsageError("shared=True needs follow=True, because no process knows when the others are done")
        connection = self._connection
        topic = f"{connection.prefix}decisions"
        sql_view = SqlView(engine, view, topic, connection.decisions_topic_id, handler, self._filter)
        await _run_in_thread_shielded(sql_view.create_table)
        try:
            if shared and isinstance(stored_log := get_stored_log(connection), SupportsGroupReading):
                reader = (get_encryption(connection) or stored_log).share(view, sql_view.load_offsets)
                await self._apply_shared(sql_view, reader)
            else:
                await self._apply_all(sql_view, follow)
        except LogError as error:
            raise LogError(f"{error}. {sql_view.describe_positions()}") from None

    async def _apply_all(self, view: "SqlView", follow: bool) -> None:
        partitions = range(self._connection.partition_count)
        while True:
            positions = await _run_in_thread_shielded(view.load_offsets, partitions)
            async with _open_batches(self._connection, positions) as batches:
                async for batch in batches:
                    if not await _run_in_thread_shielded(_apply_batch, view, batch):
                        break  # another process has moved the position: read from there
                    if batch.caught_up and not follow:
                        return

    async def _apply_shared(self, view: "SqlView", reader: GroupReader) -> None:
        try:
            while True:
                batch = await reader.next()
                if not await _run_in_thread_shielded(_apply_batch, view, batch):
                    await reader.seek_to_stored_offsets()
        finally:
            await reader.close()


@asynccontextmanager
async def _open_batches(connection: Connection, start: Mapping[int, int]) -> AsyncIterator[AsyncIterator[Batch]]:
    batches = connection.read(start)
    try:
        yield batches
    finally:
        if isinstance(batches, AsyncGenerator):  # until it is closed, it keeps its consumer open
            await batches.aclose()


def _apply_batch(view: "SqlView", batch: Batch) -> bool:
    """Apply a batch. Return False if another process has moved a stored offset."""
    by_partition: dict[int, list[CommittedDecision]] = {}
    for committed in batch.decisions:
        by_partition.setdefault(committed.partition, []).append(committed)
    for partition, decisions in by_partition.items():
        for start in range(0, len(decisions), MAX_BATCH_SIZE):
            if not view.apply(partition, decisions[start : start + MAX_BATCH_SIZE]):
                return False
    return True


async def _run_in_thread_shielded(
    function: Callable[Parameters, Value], *args: Parameters.args, **kwargs: Parameters.kwargs
) -> Value:
    """Run a function in a thread, and wait for it even if cancelled, so that no transaction outlives its caller."""
    task = asyncio.ensure_future(run_in_thread(function, *args, **kwargs))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
