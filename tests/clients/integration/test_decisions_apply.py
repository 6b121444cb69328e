"""Decisions of a real processor applied to a real PostgreSQL by several processes that come, go and are killed."""

import asyncio
import threading
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from sqlalchemy import Connection, Engine, create_engine, text

from epochfence.clients.connections.opening import connect
from epochfence.clients.reading.decision_filter import DecisionFilter
from epochfence.clients.reading.decision_reader import Decisions
from epochfence.clients.reading.listing import list_decisions
from epochfence.clients.reading.sql_view import SqlView
from epochfence.errors import LogError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.settings import Settings, load_settings
from tests.support.logs.builders import call
from tests.support.programs.view_process import ViewProcess
from tests.support.servers.cluster import Cluster, unique_prefix
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="programs")]


class Decided:
    """A sandbox whose processor decides what is sent."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.settings: Settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)
        self._numbers = count()

        self._sent = 0

    def send(self, calls: int) -> None:
        """So many decisions more, in all partitions; wait until they are committed."""
        self.sandbox.send_all(call(call_id=f"call-{next(self._numbers)}") for _ in range(calls))
        self._sent += calls
        self.sandbox.wait_decided(self._sent)

    def places(self) -> list[str]:
        """Where each decision stands, in order."""
        found = list_decisions(self.settings, self.sandbox.bootstrap)
        return sorted(f"{each.partition}/{each.decision.seq}" for each in found)


@pytest.fixture(scope="module")
def decided(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Decided]:
    with Sandbox(cluster, unique_prefix(), tmp_path_factory.mktemp("decided")) as sandbox:
        sandbox.apply()
        processor = sandbox.processor()
        processor.start()
        processor.wait_ready()
        yield Decided(sandbox)


@pytest.fixture
def engine(database: str) -> Iterator[Engine]:
    engine = create_engine(database)
    with engine.begin() as connection:
        # Nothing that would hide a decision that is applied twice.
        connection.execute(text("CREATE TABLE orders (place TEXT, applied_by TEXT)"))
    yield engine
    engine.dispose()


def applied(engine: Engine, by: str | None = None) -> list[str]:
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT place, applied_by FROM orders")).all()
    return sorted(place for place, name in rows if by in (None, name))


def insert(connection: Connection, found: CommittedDecision) -> None:
    place = f"{found.partition}/{found.decision.seq}"
    connection.execute(text("INSERT INTO orders VALUES (:place, 'test')"), {"place": place})


def apply_the_rest(decided: Decided, engine: Engine, view: str = "orders", times: int = 1, handler=insert) -> None:
    """In this process, to the end as it stands; several at once if asked."""

    async def scene() -> None:
        async with connect(decided.settings) as connection:
            one = Decisions(connection)
            await asyncio.gather(*(one.apply(engine, handler, view=view, follow=False) for _ in range(times)))

    asyncio.run(scene())


def test_processes_that_join_leave_and_are_killed_apply_each_decision_once(
    decided: Decided, database: str, engine: Engine, tmp_path: Path
) -> None:
    def process(name: str) -> ViewProcess:
        return ViewProcess(tmp_path, decided.sandbox.bootstrap, decided.sandbox.prefix, database, name)

    def takes_part(name: str) -> None:
        """Send on until this one has applied some of it."""

        def more() -> bool:
            decided.send(40)
            return bool(applied(engine, name))

        until(more, f"{name} applied something", 60)

    with process("one") as one:
        takes_part("one")
        with process("two") as two:
            takes_part("two")
            assert one.stop() == 0
            with process("three") as three:
                takes_part("three")
                two.kill()
                decided.send(400)
                expected = decided.places()
                until(lambda: applied(engine) == expected, "everything is applied", 60)
                assert three.stop() == 0
    decided.send(50)
    apply_the_rest(decided, engine)
    assert applied(engine) == decided.places()
    assert all(applied(engine, name) for name in ("one", "two", "three", "test"))


def test_a_member_that_reads_again_from_its_positions_gets_nothing_that_it_had_read_ahead(decided):
    """Its view has dropped the rest of a batch. What follows that batch would look like a gap."""
    decided.send(40)

    async def scene():
        async with connect(decided.settings) as connection:
            reading = connection.share("ahead", lambda numbers: {})
            try:
                read, there = 0, len(decided.places())
                while read < there:
                    read += len((await reading.next()).decisions)
                while True:
                    decided.send(40)
                    if reading._prefetch.result().records:
                        break
                    await reading.next()
                await reading.seek_to_stored_offsets()
                while not (found := (await reading.next()).decisions):
                    pass
                assert found[0].decision.seq == 1
            finally:
                await reading.close()

    asyncio.run(asyncio.wait_for(scene(), 120))


def test_a_rebalance_in_the_middle_of_a_batch_does_not_apply_it_twice(decided, engine):
    """The reader's thread asks for the positions, just after another process has applied the same decisions."""
    decided.send(40)
    batch = [found for found in list_decisions(decided.settings, decided.sandbox.bootstrap) if found.partition == 0]
    ours, theirs = (SqlView(engine, "orders", "decisions", "id", insert, DecisionFilter()) for _ in range(2))
    ours.create_table()
    ours.load_offsets([0])
    theirs.load_offsets([0])
    require_gapless, rebalance = ours._require_gapless, threading.Thread(target=ours.load_offsets, args=([0],))

    def meanwhile(*arguments):
        require_gapless(*arguments)
        assert theirs.apply(0, batch)
        rebalance.start()
        rebalance.join(1)  # it must wait for the batch

    ours._require_gapless = meanwhile
    ours.apply(0, batch)
    rebalance.join()
    assert len(applied(engine)) == len(batch) > 0


def test_one_that_is_killed_in_the_middle_of_a_batch_has_done_nothing_of_it(
    decided: Decided, database: str, engine: Engine, tmp_path: Path
) -> None:
    decided.send(200)
    arguments = (decided.sandbox.bootstrap, decided.sandbox.prefix, database, "held", "5")
    with ViewProcess(tmp_path, *arguments) as held:
        held.wait_for("held")
        held.kill()
    before = applied(engine)
    assert len(before) == len(set(before))
    apply_the_rest(decided, engine)
    assert applied(engine) == decided.places()


def test_two_that_do_not_share_wait_for_each_other_and_apply_each_decision_once(
    decided: Decided, engine: Engine
) -> None:
    decided.send(1_500)
    apply_the_rest(decided, engine, times=3)
    apply_the_rest(decided, engine)
    assert applied(engine) == decided.places()


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_at_stricter_levels_too(decided: Decided, engine: Engine, level: str) -> None:
    decided.send(50)
    strict = engine.execution_options(isolation_level=level)
    apply_the_rest(decided, strict, times=3)
    apply_the_rest(decided, strict)
    assert applied(engine) == decided.places()


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "READ COMMITTED"])
def test_an_early_commit_is_refused_and_skips_no_decision(decided: Decided, engine: Engine, level: str) -> None:
    def inserts_and_commits(connection: Connection, found: CommittedDecision) -> None:
        insert(connection, found)
        connection.commit()

    decided.send(10)
    with pytest.raises(UsageError, match=r"AUTOCOMMIT|must not commit"):
        apply_the_rest(decided, engine.execution_options(isolation_level=level), handler=inserts_and_commits)
    assert applied(engine) == []
    apply_the_rest(decided, engine)
    assert applied(engine) == decided.places()


def test_decisions_that_were_deleted_are_told_with_topic_partition_and_offset(decided: Decided, engine: Engine) -> None:
    """The last in the module: the topic is damaged."""
    apply_the_rest(decided, engine)
    decided.send(40)
    for number in range(decided.sandbox.partitions):
        decided.sandbox.delete_records("decisions", number, decided.sandbox.end("decisions", number) - 1)
    topic = f"{decided.sandbox.prefix}decisions"
    with pytest.raises(LogError, match=rf"{topic}\[\d\]: records were deleted .* View 'orders' is at \[0\]@\d+"):
        apply_the_rest(decided, engine)
    decided.send(40)
    with pytest.raises(LogError, match=rf"{topic}\[\d\]@\d+ has seq \d+, but view 'new' needs 1 next"):
        apply_the_rest(decided, engine, view="new")
