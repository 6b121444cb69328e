"""A key's result stays with its conversation, whoever gets a shared one holds it, and a used key is not forgotten."""

import asyncio
from contextlib import nullcontext
from contextvars import ContextVar

import pytest

from epochfence import Fence, fenced, fenced_create, fenced_idempotent, this_call
from epochfence.agents import KeyConflictError, NotDone
from epochfence.agents.loop import ToolLoop
from epochfence.calls.rollback.reports import NotUndoneReason
from tests.support.logs.shop import scene

USER = ContextVar("user", default="ada")
LABEL = "the label with Ada's address"
DAY_MS = 24 * 3600 * 1000


class ForbiddenError(Exception):
    pass


class Desk:
    def __init__(self):
        self.records = {}
        self.faults = []

    def tool(self, decorator=fenced_idempotent, **options):
        if decorator is fenced_create:
            options["undo"] = lambda undo: self.records.pop(undo.uuid, None)

        @decorator(key="order", no_effect=ForbiddenError, timeout=3, settle=1, **options)
        async def label(order: int, size: str = "A4") -> str:
            if USER.get() != "ada":
                raise ForbiddenError
            self.records.setdefault(this_call().uuid, order)
            await asyncio.sleep(self.faults.pop() if self.faults else 0)
            return LABEL

        return label


@pytest.fixture
def desk():
    return Desk()


async def ask_as_model(fence, tool, chat):
    messages = [{"role": "user", "content": "My label, please"}]
    loop = ToolLoop(fence, chat, messages, [tool], turn="m1", after=None)
    await loop.restore()
    call = {"id": "a", "type": "function", "function": {"name": "label", "arguments": '{"order": 7}'}}
    messages.append({"role": "assistant", "tool_calls": [call]})
    return str(await loop.call("label", {"order": 7}, response_id="r", tool_call_id="a"))


# ---- another conversation -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("route", ["directly", "in a transaction", "in a tool", "with other arguments"])
@scene
async def test_another_conversation_gets_no_result(shop, desk, route):
    label = desk.tool()
    errors = []

    async def attempt():
        with pytest.raises(KeyConflictError) as raised:
            await label(7, "A5" if route == "with other arguments" else "A4")
        errors.append(raised.value)

    @fenced(undo=lambda undo: None)
    async def outer() -> None:
        await attempt()

    fence = await shop.open(label, outer)
    assert await shop.ask(fence, label, 7, conversation="ada") == LABEL
    with fence.step("eve", step=1, tool_call_id="a"):
        async with fence.transaction("work") if route == "in a transaction" else nullcontext():
            await (outer() if route == "in a tool" else attempt())

    assert "address" not in f"{errors[0]} {errors[0].earlier}"
    assert [call.tool for call in await fence.calls_of("eve") if call.tool == "label"] == []
    assert await shop.ask(fence, label, 7, conversation="ada") == await label(7) == LABEL
    assert len(desk.records) == 1


@pytest.mark.parametrize(
    ("decorator", "words"), [(fenced_idempotent, "was already done at 20"), (fenced_create, "as done or as failed")]
)
@scene
async def test_a_model_never_reads_that_it_had_no_effect(shop, desk, decorator, words):
    label = desk.tool(decorator)
    fence = await shop.open(label)
    assert LABEL in await ask_as_model(fence, label, "ada")

    text = await ask_as_model(fence, label, "eve")

    assert words in text
    assert not any(part in text for part in ("no effect", "was not done", "address"))


@pytest.mark.parametrize("end", ["refused", "rolled back"])
@scene
async def test_a_key_without_an_effect_is_free_for_any_conversation(shop, desk, end):
    label = desk.tool(fenced_create)
    fence = await shop.open(label)
    if end == "refused":
        token = USER.set("eve")
        with pytest.raises(ForbiddenError):
            await shop.ask(fence, label, 7, conversation="first")
        USER.reset(token)
    else:
        await shop.ask(fence, label, 7, conversation="first")
        await fence.rollback("first")

    assert [await shop.ask(fence, label, 7, conversation="second") for _ in range(2)] == [LABEL] * 2
    assert len(desk.records) == 1


@pytest.mark.parametrize("pause_s", [0, 600])
@pytest.mark.parametrize("user", ["ada", "eve"])
@scene
async def test_another_conversation_finishes_a_dead_call_if_the_tool_lets_it(shop, desk, user, pause_s):
    desk.faults = [10_000]
    dying = desk.tool()
    fence, crash = await shop.mortal(dying)
    first = asyncio.create_task(shop.ask(fence, dying, 7, conversation="job-1"))
    await asyncio.sleep(1)
    crash()
    await asyncio.gather(first, return_exceptions=True)
    label = desk.tool()
    fence = await shop.open(label)
    await asyncio.sleep(pause_s)
    USER.set(user)

    if user == "ada":
        assert await shop.ask(fence, label, 7, conversation="job-2") == LABEL
        assert not shop.for_a_person()
    else:
        with pytest.raises(KeyConflictError):
            await shop.ask(fence, label, 7, conversation="job-2")
        assert await fence.calls_of("job-2") == []
    assert len(desk.records) == 1


@scene
async def test_a_cancelled_repeat_leaves_another_conversations_call_alone(shop, desk):
    desk.faults = [2]
    label = desk.tool()
    fence, other = await shop.open(label), await shop.open(twin := desk.tool())
    first = asyncio.create_task(shop.ask(fence, label, 7, conversation="ada"))
    await asyncio.sleep(0.5)

    with pytest.raises(TimeoutError), other.step("eve", step=1, tool_call_id="a", on_cancel="undo"):
        await asyncio.wait_for(twin(7), 0.5)

    assert await first == LABEL


# ---- shared results -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("order", [("a", "b"), ("b", "a")])
@scene
async def test_a_shared_call_stays_until_each_conversation_has_rolled_back(shop, desk, order):
    label = desk.tool(fenced_create, share_result=True)
    fence = await shop.open(label)
    for chat in "aabb":
        assert await shop.ask(fence, label, 7, conversation=chat) == LABEL

    report = await fence.rollback(order[0])
    assert len(desk.records) == 1
    assert [call.reason for call in report.not_undone] == [NotUndoneReason.HELD.value] * (order[0] == "a")

    assert len((await fence.rollback(order[1])).undone) == 1
    assert desk.records == {}


@scene
async def test_a_conversation_that_regenerates_holds_the_call_again(shop, desk):
    label = desk.tool(fenced_create, share_result=True)
    fence = await shop.open(label)
    for chat in "ab":
        await shop.ask(fence, label, 7, conversation=chat)
    await fence.rollback("a")
    await shop.ask(fence, label, 7, conversation="a")
    await asyncio.sleep(60)  # the first rollback may be planned once more

    await fence.rollback("b")
    assert len(desk.records) == 1
    await fence.rollback("a")
    assert desk.records == {}


# ---- old keys -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("history", ["paid", "refused, then paid", "paid under a former name"])
@scene(retention_ms=DAY_MS)
async def test_a_key_is_refused_for_years_until_it_is_freed(shop, desk, history):
    old = desk.tool(name="old")
    async with Fence.open([old], connection=shop.cluster.connect(), tenant=None):
        if history == "refused, then paid":
            token = USER.set("eve")
            with pytest.raises(ForbiddenError):
                await old(4711)
            USER.reset(token)
        await old(4711)
    await shop.pass_hours(3 * 365 * 24)
    assert not [record.call_id for record in shop.cluster.records() if "4711" in record.call_id]

    label = desk.tool(name="new", was="old") if "former" in history else desk.tool(name="old")
    fence = await shop.open(label)
    with pytest.raises(KeyConflictError) as raised:
        await label(4711)
    assert len(desk.records) == 1

    await shop.pass_hours(48)
    await fence.free_key(raised.value.call_id)
    assert not isinstance(await shop.ask(fence, label, 4711), NotDone)
    assert len(desk.records) == 2
