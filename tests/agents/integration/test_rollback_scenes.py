"""The scenes of a rollback on a log in a file and on a broker, in real time. The unit suite has more."""

import asyncio
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, suppress

import pytest

from epochfence import Fence, connect
from epochfence.agents import NotDone
from epochfence.calls import UnknownConversationError
from epochfence.errors import LateRetryError, UsageError
from epochfence.settings import load_settings
from tests.support.logs import file_log
from tests.support.servers.fenced import fence as fence_on
from tests.support.tool_defaults import fenced_with_defaults
from tests.support.waiting import eventually

pytestmark = pytest.mark.rotating(files="programs")

HELD_BACK_S = 8
"""The timeout of a tool in the scenarios that wait for the deadline of a call or of an undo."""


class Shop:
    """Rows of numbers. Each replica has a connection of its own, and a tool whose undo writes the old row back."""

    def __init__(self, settings):
        self.settings, self.stack = settings, AsyncExitStack()
        self.rows, self.undone, self.told = defaultdict(int), [], []
        self.is_down_for = set()
        self.may_land = asyncio.Event()
        self.may_land.set()
        self.started = self._steps = 0

    def tool(self, **options):
        async def put_back(undo):
            if undo.args["row"] in self.is_down_for:
                raise ConnectionError("503")
            self.undone.append(undo.args["row"])
            self.rows[undo.args["row"]] = undo.before

        usual = {"undo": put_back, "timeout": 60, "settle": 0, "no_effect": ValueError}

        @fenced_with_defaults(
            resource=lambda args: args["row"], before=lambda args: self.rows[args["row"]], **usual | options
        )
        async def add(row: str, amount: int = 1) -> int:
            self.started += 1
            if amount < 0:
                raise ValueError("no negative amounts")
            await self.may_land.wait()
            self.rows[row] += amount
            return self.rows[row]

        return add

    async def open(self, *tools, **options):
        options = {"connection": self.settings, "on_attention": self.told.append, "name": None} | options
        return await self.stack.enter_async_context(Fence.open(tools, tenant=None, **options))

    async def replica(self, **options):
        return await self.open(add := self.tool(**options)), add

    async def book(self, fence, add, rows, conversation="trip", amount=1):
        for row in rows:
            self._steps += 1
            with fence.step(conversation, step=self._steps, tool_call_id="a"):
                await add(row, amount)

    @property
    def changed(self):
        return {row: value for row, value in self.rows.items() if value}


@pytest.fixture(params=["file", pytest.param("broker", marks=pytest.mark.integration)])
def play(request, tmp_path):
    """Runs a scene on a new log, and verifies the log."""

    def played(settings, scene):
        async def whole():
            shop = Shop(settings)
            async with shop.stack:
                await scene(shop)

        file_log.run(whole)

    def on_a_broker(scene, **settings):
        (tmp_path / "settings.toml").write_text("".join(f"{name} = {value}\n" for name, value in settings.items()))
        with fence_on(request.getfixturevalue("cluster"), tmp_path, f"--config={tmp_path}/settings.toml") as fenced:
            played(fenced.settings, scene)
            fenced.sandbox.check()

    def on_a_file(scene, **settings):
        try:
            played(load_settings(log=file_log.address(tmp_path), **settings), scene)
            assert file_log.proof_of(tmp_path / "agent.epochfence").holds
        finally:
            file_log.end_processors(tmp_path / "agent.epochfence")

    return on_a_broker if request.param == "broker" else on_a_file


def reasons(report):
    return [left.reason for left in report.not_undone]


@pytest.mark.rotating(each="play")
@pytest.mark.parametrize("first", range(5))
def test_another_replica_finishes_a_rollback_after_a_crash_before_each_request(play, first):
    """Ten agents run at once. The last one may make more requests than it needs, and so finishes by itself."""

    async def scene(shop):
        doomed, surviving = [await shop.stack.enter_async_context(connect(shop.settings)) for _ in range(2)]
        append, left, never = doomed.append, Counter(), asyncio.Event()
        crashed, durable = defaultdict(asyncio.Event), set()

        async def until_the_crash(event):
            name = event.source.partition(" ")[0]
            if name in left:
                left[name] -= 1
                if left[name] < 0:
                    crashed[name].set()
                    await never.wait()
                if event.call_id.startswith("rollback/"):
                    durable.add(name)
            return await append(event)

        async def crashes(name, requests):
            async with Fence.open(
                [add := shop.tool(timeout=HELD_BACK_S)], connection=doomed, name=name, tenant=None
            ) as fence:
                await shop.book(fence, add, [f"{name} a", f"{name} b"], name)
                left[name] = requests
                await fence.rollback(name)
                crashed[name].set()
                await never.wait()

        doomed.append = until_the_crash
        names = {f"agent-{requests}": requests for requests in range(first, 50 + first, 5)}
        lives = [asyncio.create_task(crashes(*one)) for one in names.items()]
        try:
            for name in names:
                await crashed[name].wait()
                await shop.open(shop.tool(timeout=HELD_BACK_S), connection=surviving, name=name)
            standing = {f"{name} {row}": 1 for name in names.keys() - durable for row in "ab"}
            await eventually(lambda: shop.changed == standing, timeout_s=120)
            assert left[f"agent-{45 + first}"] >= 0, "a rollback has more requests than this test tries"
            assert all(names[name] < 4 for name in names.keys() - durable)
            for name in durable:
                undone = [row.removeprefix(f"{name} ") for row in shop.undone if row.startswith(f"{name} ")]
                assert undone == sorted(undone, reverse=True)
        finally:
            while alive := [life for life in lives if not life.done()]:
                for life in alive:
                    life.cancel()
                await asyncio.wait(alive, timeout=0.1)
        assert shop.told == []

    play(scene)


def test_a_rollback_catches_a_call_in_flight_whose_effect_lands_afterwards(play):
    async def scene(shop):
        (fence, add), (other, _) = [await shop.replica(timeout=HELD_BACK_S) for _ in range(2)]
        await shop.book(fence, add, "a")
        shop.may_land.clear()
        flying = asyncio.create_task(shop.book(fence, add, "b"))
        await eventually(lambda: shop.started == 2)
        rollback = asyncio.create_task(other.rollback("trip"))
        await eventually(lambda: shop.undone == ["b"])
        shop.may_land.set()
        assert (len((await rollback).undone), shop.changed, shop.undone[-1]) == (2, {}, "a")
        with pytest.raises(NotDone):
            await flying

    play(scene)


def test_two_rollbacks_at_once_undo_each_call_once(play):
    async def scene(shop):
        (fence, add), (other, _) = await shop.replica(), await shop.replica()
        await shop.book(fence, add, "abac")
        reports = await asyncio.gather(fence.rollback("trip"), other.rollback("trip"))
        assert ([len(report.undone) for report in reports], shop.undone, shop.changed) == ([4, 4], list("caba"), {})

    play(scene)


def test_while_an_undo_fails_a_person_is_told_and_the_earlier_calls_wait(play, monkeypatch):
    monkeypatch.setattr("epochfence.calls.undoing.rules._RETRY_INITIAL_MS", 20)

    async def scene(shop):
        fence, add = await shop.replica(timeout=HELD_BACK_S)
        await shop.book(fence, add, "abc")
        shop.is_down_for = {"b"}
        rollback = asyncio.create_task(fence.rollback("trip"))
        await eventually(lambda: bool(shop.told), timeout_s=120)  # seven failed undos
        assert shop.changed == {"a": 1, "b": 1}
        report = await rollback
        assert (len(report.undone), len(report.not_undone)) == (1, 2)
        shop.is_down_for = set()
        await eventually(lambda: not shop.changed, timeout_s=120)
        assert shop.undone == list("cba")

    play(scene)


def test_a_rollback_lists_what_it_cannot_undo_and_undoes_the_rest(play):
    async def scene(shop):
        fence = await shop.open(add := shop.tool(), mail := shop.tool(undo=None, name="mail"))
        for tool, row in ((add, "a"), (mail, "m"), (add, "b"), (add, "c")):
            await shop.book(fence, tool, row)
        await shop.book(fence, add, "b", "other", amount=10)
        assert reasons(await fence.rollback("trip")) == ["a later call has changed the resource", "no undo"]
        assert shop.changed == {"m": 1, "b": 11}
        await eventually(lambda: bool(shop.told))
        with pytest.raises(UnknownConversationError, match="Nothing was undone"):
            await fence.rollback("tirp")

    play(scene)


def test_a_forgotten_call_is_listed(play):
    async def scene(shop):
        fence, add = await shop.replica(timeout=600)
        await shop.book(fence, add, "a")
        while await fence.calls_of("trip"):
            await asyncio.sleep(0.2)
        assert "forgotten" in reasons(await fence.rollback("trip"))[0]
        assert shop.changed == {"a": 1}

    play(scene, retention_ms=5_000)


def test_another_replica_refuses_the_retry_of_a_forgotten_call(play):
    async def book(fence, add, row):
        with fence.step("trip", step=row, tool_call_id="a"):
            await add(row)

    async def scene(shop):
        fence, add = await shop.replica(timeout=600)
        await book(fence, add, "a")
        while await fence.calls_of("trip"):
            await asyncio.sleep(0.2)
        other = await shop.replica(timeout=600)
        with pytest.raises(LateRetryError):
            await book(*other, "a")
        await book(*other, "b")
        assert shop.changed == {"a": 1, "b": 1}

    play(scene, retention_ms=5_000)


def test_nested_transactions_undo_their_own_calls_and_a_repaired_error_undoes_nothing(play):
    async def scene(shop):
        fence, add = await shop.replica()
        for name, fails, left in (("repaired", False, {"a": 1, "c": 1}), ("failed", True, {"a": 1, "c": 1})):
            with suppress(OSError):
                async with fence.transaction(name):
                    await add("a")
                    with suppress(KeyError):
                        async with fence.transaction("hotel"):
                            await add("b")
                            raise KeyError
                    with suppress(ValueError):
                        await add("c", -1)
                    await add("c")
                    if fails:
                        raise OSError
            assert shop.changed == left
        assert shop.undone == list("bbca")

    play(scene)


def test_another_conversations_bookmark_is_refused(play):
    async def scene(shop):
        fence, add = await shop.replica()
        await shop.book(fence, add, "abc", "older")
        await shop.book(fence, add, "d", "parent")
        bookmark = (await fence.missed("parent")).bookmark
        await shop.book(fence, add, "e", "fork")
        await shop.book(fence, add, "f", "from another log")
        bookmarks = {"older": bookmark, "fork": bookmark, "from another log": "1a2b3c4d-900000/1"}
        for conversation, foreign in bookmarks.items():
            with pytest.raises(UsageError, match="belongs to another conversation"):
                await fence.rollback(conversation, bookmark=foreign)
        assert set(shop.changed) == set("abcdef")

    play(scene)
