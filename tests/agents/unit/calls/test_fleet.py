"""Several replicas of one agent on the log in memory."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from epochfence.agents import Fence, FenceAwayError, NotDone, fenced, this_call
from epochfence.agents.loop import ToolLoop
from epochfence.calls.call_log import CallLog
from epochfence.calls.ledgers import replica_coordination
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.calls.rollback.undo_forecast import CANNOT_UNDO
from epochfence.clients.attention import with_all_clear
from epochfence.clients.ledgers import Ledgers
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Outcome, Verdict
from epochfence.stories.story import Story
from epochfence.testing import MemoryCluster, run
from tests.support.replicas.machines import let_lag
from tests.support.replicas.snapshots import snapshot_faults
from tests.support.tool_defaults import fenced_with_defaults

DAY_S = 86_400


def now():
    return asyncio.get_running_loop().time()


@asynccontextmanager
async def replicas(cluster, count, new_tool, lag_s=0, **options):
    async with AsyncExitStack() as stack:
        opened = []
        for _ in range(count):
            tool = new_tool()
            connection = await stack.enter_async_context(cluster.connect())
            if lag_s:
                let_lag(connection, lag_s)
            opened.append(
                (
                    await stack.enter_async_context(Fence.open([tool], connection=connection, tenant=None, **options)),
                    tool,
                )
            )
        yield opened


async def call(replica, item, conversation=None):
    fence, tool = replica
    with fence.step(conversation or f"chat {item}", step=item, tool_call_id="a"), suppress(NotDone):
        return await tool(item)


async def pass_time(cluster, seconds):
    """The log's time moves only with events."""
    await asyncio.sleep(seconds)
    async with cluster.connect() as connection:
        for _ in range(3):
            await Ledgers(connection, "clock").head("clock")


class Shop:
    def __init__(self, *, down_until_s=0, takes_s=0.01, **options):
        self.down_until_s, self.takes_s, self._options = down_until_s, takes_s, {"settle": 0, **options}
        self.items, self.undos, self.running, self.most_running = [], [], 0, 0

    def tool(self):
        async def release(undo):
            await asyncio.sleep(0.01)
            self.undos.append(now())
            if now() < self.down_until_s:
                raise ConnectionError
            self.items = [item for item in self.items if item != undo.args["item"]]

        @fenced_with_defaults(undo=release, **self._options)
        async def book(item: int) -> str:
            self.call_id = this_call().call_id
            self.items.append(item)
            self.running += 1
            self.most_running = max(self.most_running, self.running)
            await asyncio.sleep(self.takes_s)
            self.running -= 1
            if now() < self.down_until_s:
                raise ConnectionError
            return "booked"

        return book


# ---- a stale view ---------------------------------------------------------------------------------------------------


def test_a_replica_that_cannot_catch_up_starts_no_tool():
    async def scene():
        async with replicas(MemoryCluster(1), 1, shop.tool, lag_s=500) as (replica,):
            with pytest.raises(FenceAwayError):
                await call(replica, 1)

    shop = Shop()
    run(scene())
    assert shop.items == []


def test_a_late_answer_does_not_undo_an_equal_call_that_the_snapshot_has_skipped():
    async def scene():
        async with cluster.connect() as connection:
            async with replicas(cluster, 1, shop.tool) as (replica,):
                await call(replica, 1)
                given_up = cluster.decisions(shop.call_id)[0].decision
                await asyncio.sleep(60)
            shop.takes_s = 0
            await pass_time(cluster, 1)
            async with replicas(cluster, 1, shop.tool) as (replica,):
                assert await call(replica, 1, "another chat") == "booked"
            await pass_time(cluster, 1)
            async with replicas(cluster, 1, shop.tool, on_attention=alert):
                token = 1, given_up.incarnation
                answer = "late", Outcome.SUCCESS, b'{"returned":"booked"}'
                await connection.append(Result("e", given_up.call_id, *token, *answer, "agent", cluster.now_ms()))
                await asyncio.sleep(60)

    async def alert(story):
        causes.append(story.cause)

    cluster, shop, causes = MemoryCluster(1, snapshot_interval=1), Shop(takes_s=5, timeout=1), []
    run(scene())
    assert shop.items == [1]
    assert "an equal call was made since" in causes[0]


# ---- an outage ------------------------------------------------------------------------------------------------------


def outage(count, seconds=100):
    """Returns the shop after the outage, and the dedup_key of each alert and all-clear."""
    cluster, shop, alerts, all_clears = MemoryCluster(1, snapshot_interval=20), Shop(down_until_s=seconds), [], []

    async def alert(story):
        alerts.append(story.dedup_key)

    async def all_clear(story):
        all_clears.append(story.dedup_key)

    async def scene():
        async with replicas(cluster, count, shop.tool, on_attention=with_all_clear(alert, all_clear)) as opened:
            await asyncio.gather(*(call(opened[item % count], item) for item in range(2)))
            await asyncio.sleep(seconds + 400)

    run(scene())
    assert shop.items == []
    assert list(snapshot_faults(cluster)) == []
    assert cluster.prove().holds
    return shop, sorted(alerts), sorted(all_clears)


def test_replicas_with_the_same_code_and_different_channels_each_get_the_alert():
    class Channel(list):
        async def alert(self, story):
            self.append(story.dedup_key)

    async def scene():
        async with (
            replicas(cluster, 1, shop.tool, on_attention=pager.alert) as opened,
            replicas(cluster, 1, shop.tool, on_attention=mail.alert),
        ):
            await call(opened[0], 1)
            await asyncio.sleep(500)

    cluster, shop, pager, mail = MemoryCluster(1), Shop(down_until_s=100), Channel(), Channel()
    run(scene())
    assert len(pager) == 1
    assert mail == pager


def test_four_replicas_retry_like_one_and_alert_under_the_same_keys():
    alone, keys, _ = outage(1)
    together, alerts, all_clears = outage(4)
    assert len(keys) == len(set(alerts)) == 2
    assert alerts == all_clears
    assert len(together.undos) == len(alone.undos)
    assert together.undos[-1] == pytest.approx(alone.undos[-1], abs=1)


def test_snapshots_keep_the_backoff_of_an_undo_that_fails_for_an_hour():
    shop, alerts, _ = outage(1, 3_600)
    assert len(alerts) == 2
    assert shop.undos[-1] - shop.undos[-3] == pytest.approx(300, abs=1)


# ---- a contended resource -------------------------------------------------------------------------------------------


def contend(count, takes_s, at_once):
    """Returns the numbers of decisions and of opened calls, and the time, for 32 calls."""
    cluster, shop = MemoryCluster(2), Shop(takes_s=takes_s, resource=lambda args: "stock")

    async def calls_of(replica, items):
        if at_once:
            return await asyncio.gather(*(call(replica, item) for item in items))
        return [await call(replica, item) for item in items]

    async def scene():
        async with replicas(cluster, count, shop.tool) as opened:
            await asyncio.gather(*(calls_of(replica, range(n, 32, count)) for n, replica in enumerate(opened)))
            return now()

    took_s = run(scene())
    assert (sorted(shop.items), shop.most_running) == (list(range(32)), 1)
    decisions = cluster.decisions(ledgers=True)
    return len(decisions), sum(found.decision.verdict is Verdict.OPEN for found in decisions), took_s


@pytest.mark.parametrize(("takes_s", "at_once"), [(0.01, True), (3, True), (0.01, False)])
def test_the_waiters_of_eight_replicas_queue(takes_s, at_once):
    alone, _, alone_s = contend(1, takes_s, at_once=True)
    decisions, opened, took_s = contend(8, takes_s, at_once)
    assert decisions <= 2 * alone
    assert opened <= 32 + 8
    assert took_s < alone_s + 0.5


def test_the_tickets_of_dead_replicas_delay_one_call_by_a_bounded_time():
    async def scene():
        async with cluster.connect() as connection, replicas(cluster, 2, shop.tool) as opened:
            await call(opened[0], 9)
            claims = next(one for one in cluster.decisions(ledgers=True) if "/resource/" in one.decision.call_id)
            name = claims.decision.call_id.partition("/resource/")[2]
            for number in range(100):
                await (
                    CallLog(connection, "dead", 1_000)
                    .ledger(replica_coordination.queue_ledger(name))
                    .append(replica_coordination.QueueJoined("x", str(number)))
                )
            await asyncio.gather(*(call(opened[item % 2], item) for item in range(6)))
            return now()

    cluster, shop = MemoryCluster(1), Shop(resource=lambda args: "stock")
    assert 1 < run(scene()) < 11
    assert (len(shop.items), shop.most_running) == (7, 1)


# ---- a resumed conversation -----------------------------------------------------------------------------------------


def resumed_after(days):
    cluster, shop = MemoryCluster(1), Shop()

    async def scene():
        async with replicas(cluster, 1, shop.tool) as (replica,):
            await call(replica, 1, "trip")
            await pass_time(cluster, days * DAY_S)
            resumed_ms = cluster.now_ms()
            await call(replica, 2, "trip")
            return await replica[0].rollback("trip"), shop.items, resumed_ms

    return run(scene())


def test_a_conversation_within_the_retention_is_rolled_back_whole():
    report, items, _ = resumed_after(0.5)
    assert (items, report.not_undone, report.complete_since) == ([], [], None)


def test_a_rollback_after_30_days_names_the_call_that_stays():
    report, items, _ = resumed_after(30)
    assert items == [1]
    assert [left.call_id for left in report.not_undone] == ["step/trip/1/a/0"]


def test_a_rollback_beyond_the_memory_says_from_when_it_is_complete():
    report, items, resumed_ms = resumed_after(32)
    assert items == [1]
    assert report.complete_since.timestamp() == pytest.approx(resumed_ms / 1000, abs=1)
    assert [left.call_id for left in report.not_undone] == ["conversation trip"]
    assert "the log has forgotten them" in str(report)


@pytest.mark.parametrize(("after", "gaps"), [(None, []), ("m1", ["conversation trip"])])
def test_a_conversation_whose_first_turn_is_in_an_old_log_has_no_gap(after, gaps):
    cluster, shop = MemoryCluster(1), Shop()

    async def scene():
        async with replicas(cluster, 1, shop.tool) as (replica,):
            await call(replica, 1, "another")
            await pass_time(cluster, 32 * DAY_S)
            await ToolLoop(
                replica[0], "trip", [{"role": "user", "content": "Go"}], [], turn="m2", after=after
            ).restore()
            await call(replica, 2, "trip")
            return await replica[0].rollback("trip")

    assert ([left.call_id for left in run(scene()).not_undone], shop.items) == (gaps, [1])


@pytest.mark.usefixtures("reruns_of_0_9_0")
@pytest.mark.parametrize(
    ("days", "after", "left", "named"),
    [
        (0.9, None, [], []),
        (3, None, [1, 2], ["step/trip/2/a/0", "step/trip/1/a/0"]),
        (0.9, "step/trip/2/a/0", [1, 2], []),
        (3, "step/trip/2/a/0", [1, 2], []),
    ],
)
def test_a_step_that_runs_again_after_its_call_was_forgotten_is_another_call(days, after, left, named):
    cluster, bookings = MemoryCluster(1), {}

    async def release(undo):
        bookings.pop(undo.uuid, None)

    @fenced(undo=release)
    async def book(item: int) -> None:
        bookings[this_call().uuid] = item

    async def scene():
        async with replicas(cluster, 1, lambda: book) as (replica,):
            await call(replica, 1, "trip")
            await call(replica, 2, "trip")
            await pass_time(cluster, days * DAY_S)
        async with replicas(cluster, 1, lambda: book) as (replica,):
            await call(replica, 1, "trip")
            async with cluster.connect() as connection:
                operator = OperatorRollback(CallLog(connection, "operator", 10_000))
                await operator.select_conversation("trip", after, None)
                preview = await operator.preview()
            return preview, await replica[0].rollback("trip", after=after)

    preview, report = run(scene())
    assert sorted(bookings.values()) == left
    assert [stays.call_id for stays in report.not_undone] == named
    assert [line.call_id for line in preview if line.state == CANNOT_UNDO] == named


def test_two_agents_with_equal_call_ids_have_different_dedup_keys():
    first, second = (Story(call_id="step/ticket-7/1/a/0", tool=tool) for tool in ("shop/book", "support/book"))
    assert first.dedup_key != second.dedup_key


@pytest.mark.usefixtures("reruns_of_0_9_0")
def test_a_call_under_a_forgotten_id_is_listed_where_it_was_made():
    cluster, shop = MemoryCluster(1), Shop()

    async def scene():
        for steps in ([1], [2, 1, 3]):
            await pass_time(cluster, 3 * DAY_S)
            async with replicas(cluster, 1, shop.tool) as (replica,):
                for step in steps:
                    await call(replica, step, "trip")
                listed = await replica[0].calls_of("trip")
        return [found.call_id for found in listed]

    assert run(scene()) == [f"step/trip/{step}/a/0" for step in (2, 1, 3)]
