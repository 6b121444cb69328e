"""`fence.resolve`, `not_arrived_tool`, `unattended=True`, and what else lets a waiting call end."""

import asyncio
import gc
import re
from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar

import pytest
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt

from epochfence import Fence, NotDone, fenced, fenced_create, fenced_idempotent, fenced_irreversible, this_call
from epochfence.agents import ContradictionError, TooEarlyError, UnknownCallError
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.not_arrived import not_arrived_tool
from epochfence.clients.attention import with_all_clear
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run

TENANT = ContextVar("tenant", default="acme")
SEND = ("send", {"order": 7})


def in_virtual_time(test):
    def play():
        run(test())

    return play


@asynccontextmanager
async def open_fence(*tools, cluster=None, **options):
    connection = (cluster or MemoryCluster()).connect()
    async with Fence.open(tools, connection=connection, tenant=TENANT.get, close_timeout=1, **options) as fence:
        yield fence


def losing_its_first_answer(sent, decorator=fenced_irreversible, **options):
    @decorator(key="order", **options)
    async def send(order: int) -> list[int]:
        """Send it."""
        sent.append(this_call().uuid)
        if len(sent) == 1:
            raise ConnectionResetError
        return [order]

    return send


class Model(BaseChatModel):
    """Makes the calls in `plan`. A function in it gets the newest message."""

    plan: list = []  # noqa: RUF012
    read: list = []  # noqa: RUF012
    _llm_type = "scripted"

    def bind_tools(self, *args, **options):
        return self

    def _generate(self, messages, *args, **options):
        self.read.append("\n".join(message.text for message in messages))
        calls = []
        if self.plan:
            step = self.plan.pop(0)
            name, arguments = step(messages[-1].text) if callable(step) else step
            calls = [{"name": name, "args": arguments, "id": f"c{len(self.read)}"}]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "Done.", tool_calls=calls))])

    async def _agenerate(self, messages, *args, **options):
        return self._generate(messages)


class Chat:
    def __init__(self, fence, *tools):
        self.model = Model()
        self.agent = create_agent(self.model, tools, middleware=[FenceMiddleware(fence)], checkpointer=InMemorySaver())

    async def say(self, turn, *plan, resume=None):
        self.model.plan = list(plan)
        ids = {"thread_id": "chat", "turn": str(turn), "after": str(turn - 1) if turn else None}
        await self.agent.ainvoke(Command(resume=resume) if resume else {"messages": ["Hi"]}, {"configurable": ids})
        return self.model.read[-1]


@pytest.mark.parametrize("options", [{}, {"decorator": fenced, "undo": None}])
@pytest.mark.parametrize("happened", [True, False])
def test_a_report_ends_the_alert_and_says_who_knew(options, happened):
    async def play():
        sent, cleared = [], []
        send = losing_its_first_answer(sent, **options)
        async with open_fence(send, on_attention=with_all_clear(lambda _: None, cleared.append)) as fence:
            with pytest.raises(NotDone):
                await send(7)
            await asyncio.sleep(60)
            await fence.resolve(sent[0], happened=happened, by="the post", **({"result": [1]} if happened else {}))
            assert (await send(7), len(sent)) == (([1], 1) if happened else ([7], 2))
            await asyncio.sleep(60)
        (story,) = cleared
        assert story.resolved_by == "the post"
        assert ("the post reported that it happened" in str(story)) == happened

    run(play())


@pytest.mark.parametrize("options", [{}, {"decorator": fenced, "undo": None}])
@pytest.mark.parametrize(("ending", "alerts"), [("receipt", 0), ("silence", 1), ("close", 1)])
def test_an_alert_waits_for_a_receipt_until_the_request_has_landed(options, ending, alerts):
    async def play():
        sent, alerted = [], []
        async with open_fence(send := losing_its_first_answer(sent, **options), on_attention=alerted.append) as fence:
            with pytest.raises(NotDone):
                await send(7)
            await asyncio.sleep(30)
            assert alerted == []
            if ending == "receipt":
                await fence.resolve(sent[0], happened=True, result=[7], by="receipt")
            if ending != "close":
                await asyncio.sleep(30)
                assert len(alerted) == alerts
        assert len(alerted) == alerts

    run(play())


@pytest.mark.parametrize("options", [{}, {"decorator": fenced, "undo": None}])
def test_an_operator_is_too_early_for_as_long_as_the_fence_is(options):
    async def play():
        sent, cluster = [], MemoryCluster()
        send = losing_its_first_answer(sent, **options)
        async with open_fence(send, cluster=cluster) as fence, cluster.connect() as connection:
            with pytest.raises(NotDone):
                await send(7)
            await asyncio.sleep(5)
            operator, (doubt,) = Operator(connection, "ada"), await fence.in_doubt()
            with pytest.raises(TooEarlyError) as early:
                await operator.no_effect(doubt.call_id)
            assert 34 < early.value.retry_after < 40
            assert await fence.in_doubt() == [doubt]
            await asyncio.sleep(early.value.retry_after + 0.01)
            await operator.no_effect(doubt.call_id)
            assert (await send(7), len(sent)) == ([7], 2)

    run(play())


@in_virtual_time
async def test_a_logged_alert_has_the_class_of_an_error_and_not_its_message():
    @fenced_irreversible(key=None)
    async def send(to: str) -> None:
        raise ConnectionError(f"lost {to}")

    alerts = asyncio.Queue()
    async with open_fence(send, on_attention=alerts.put) as fence:
        with fence.step("chat", step=1, tool_call_id="a"), pytest.raises(NotDone):
            await send("kim")
        story = await alerts.get()
    assert ("ConnectionError" in str(story), "kim" in str(story), "kim" in story.cause) == (True, False, True)


@pytest.mark.parametrize("deferred", [False, True])
def test_a_no_from_a_stale_list_does_not_overrule_a_late_success(deferred):
    sent = []

    @fenced_irreversible(key="order", timeout=1, max_timeout=1, deferred=deferred)
    async def send(order: int) -> str:
        sent.append(order)
        await asyncio.sleep(100 if len(sent) == 1 else 0)
        return "queued"

    async def play():
        async with open_fence(send) as fence:
            with pytest.raises(NotDone):
                await send(7)
            (doubt,) = await fence.in_doubt()
            await asyncio.sleep(600)
            with nullcontext() if deferred else pytest.raises(ContradictionError):
                await fence.resolve(doubt.call_id, happened=False, by="support")
            assert (await send(7), len(sent)) == ("queued", 1 + deferred)

    run(play())


@in_virtual_time
async def test_only_the_first_search_reads_the_table():
    sent, cluster, reads = [], MemoryCluster(), []

    @fenced_irreversible(key="order")
    async def send(order: int) -> str:
        sent.append(this_call().uuid)
        if order % 2:
            raise ConnectionResetError
        return "queued"

    async def send_all(*orders):
        async with open_fence(send, cluster=cluster):
            await asyncio.gather(*map(send, orders), return_exceptions=True)

    await send_all(1, 2)
    records = cluster.records
    cluster.records = lambda: reads.append(1) or records()
    async with open_fence(fenced_irreversible(key="order")(send.__wrapped__), cluster=cluster) as fence:
        assert len(await fence.in_doubt()) == 1
        await send_all(3, 4)
        assert sorted(call.arguments["order"] for call in await fence.in_doubt()) == [1, 3]
        for uuid in sent:
            await fence.resolve(uuid, happened=True, result="delivered", by="receipt")
        assert (await fence.in_doubt(), len(sent), len(reads)) == ([], 4, 1)


@in_virtual_time
async def test_a_wrong_report_changes_nothing():
    sent = []
    async with open_fence(send := losing_its_first_answer(sent)) as fence:
        with pytest.raises(NotDone):
            await send(7)
        for wrong in (
            {"result": ["1"]},
            {"result": None},
            {"by": ""},
            {"happened": "no"},
            {"happened": False, "result": []},
        ):
            with pytest.raises(UsageError):
                await fence.resolve(sent[0], **{"happened": True, "by": "receipt"} | wrong)
        (doubt,) = await fence.in_doubt()
        TENANT.set("birch")
        assert await fence.in_doubt() == []
        for name in (doubt.uuid, doubt.call_id, ""):
            with pytest.raises(UnknownCallError):
                await fence.resolve(name, happened=True, by="receipt")


@in_virtual_time
async def test_a_no_says_nothing_about_an_inner_call():
    sent = []

    @fenced_irreversible(key="order")
    async def wire(order: int) -> None:
        sent.append(this_call().uuid)

    @fenced_irreversible(key="order")
    async def close_order(order: int) -> None:
        await wire(order)

    async with open_fence(wire, close_order) as fence:
        with fence.step("chat", step=1, tool_call_id="a"):
            await close_order(7)
        outer, inner = await fence.calls_of("chat")
        with pytest.raises(ContradictionError, match="inner call"):
            await fence.resolve(outer.call_id, happened=False, by="the bank")
        for call in (inner, outer):
            await fence.resolve(call.call_id, happened=False, by="the bank")
        with fence.step("chat", step=2, tool_call_id="a"):
            await close_order(7)
    assert len(set(sent)) == 2


@in_virtual_time
async def test_the_user_is_believed_only_in_a_turn_after_the_landing_window():
    sent = []
    listing = ("report_not_arrived", {"call": ""})
    report = [listing, lambda listed: ("report_not_arrived", {"call": re.search(r"(\w+): send", listed)[1]})]
    async with open_fence(send := losing_its_first_answer(sent)) as fence:
        chat = Chat(fence, send, not_arrived_tool(fence, [send]))
        assert "call report_not_arrived" in await chat.say(0, SEND)
        assert "This repeat sent nothing" in await chat.say(1, *report, SEND)
        await asyncio.sleep(60)
        assert len(sent) == 1
        await chat.say(2, *report, SEND)
        assert (len(sent), await fence.in_doubt("chat")) == (2, [])


@pytest.mark.parametrize("unattended", [True, False])
def test_a_call_whose_process_has_died_is_sent_again_only_if_it_is_unattended(unattended):
    async def play():
        cluster, sent = MemoryCluster(), []

        def create_tool():
            @fenced_idempotent(key="order", unattended=unattended)
            async def send(order: int, *, note: str = "none") -> str:
                """Send it."""
                sent.append((this_call().uuid, this_call().tenant, order, note))
                await asyncio.sleep(10**6 if len(sent) == 1 else 0)
                return "sent"

            return send

        async def live(connection, send):
            async with Fence.open([send], connection=connection, tenant=TENANT.get, close_timeout=1) as fence:
                await Chat(fence, send).say(0, SEND)

        async with cluster.connect() as connection:
            life = asyncio.create_task(live(connection, create_tool()))
            await asyncio.sleep(1)
            connection.close()
            while not life.done():
                life.cancel()
                await asyncio.sleep(0.5)
            with suppress(BaseException):
                life.result()
        async with open_fence(send := create_tool(), cluster=cluster) as fence:
            await asyncio.sleep(600)
            assert (len(sent), len(set(sent)), len(await fence.in_doubt())) == ((2, 1, 0) if unattended else (1, 1, 1))
            assert ("same arguments is safe" in await Chat(fence, send).say(0)) != unattended

    run(play())


def asking(paid, **options):
    @fenced_idempotent(key="order", **options)
    async def send(order: int) -> str:
        """Send it."""
        if interrupt("Sure?") != "yes":
            return "cancelled"
        paid.append(order)
        return "paid"

    return send


@in_virtual_time
async def test_a_keyed_tool_that_asks_must_declare_its_refusal():
    async with open_fence(send := asking([])) as fence:
        with pytest.raises(UsageError, match="refused="):
            await Chat(fence, send).say(0, SEND)


@in_virtual_time
async def test_a_declined_call_can_be_approved_later():
    paid = []
    async with open_fence(send := asking(paid, refused=lambda result: result == "cancelled")) as fence:
        chat = Chat(fence, send)
        for turn, answer in enumerate(["no", "yes"]):
            await chat.say(turn, SEND)
            await chat.say(turn, resume=answer)
    assert paid == [7]


@in_virtual_time
async def test_a_call_that_only_waited_for_an_approval_was_not_done():
    async with open_fence(send := asking([], refused=lambda result: result == "cancelled")) as fence:
        chat = Chat(fence, send)
        await chat.say(0, SEND)
        read = await chat.say(1)
    assert ("stopped to ask for approval" in read, "not known whether" in read) == (True, False)


@in_virtual_time
async def test_a_rollback_returns_once_a_failing_undo_is_escalated_and_goes_on():
    tickets, is_down = {}, True

    async def delete(undo):
        if is_down:
            raise ConnectionRefusedError
        tickets.pop(undo.uuid, None)

    @fenced_create(undo=delete, shared=False)
    async def open_ticket(title: str) -> None:
        tickets[this_call().uuid] = title

    async with open_fence(open_ticket) as fence:
        with fence.step("chat", step=1, tool_call_id="a"):
            await open_ticket("older")
            await open_ticket("newer")
        for _ in range(2):
            failing, queued = (await asyncio.wait_for(fence.rollback("chat"), 3600)).not_undone
            assert ("keeps failing" in failing.reason, "waits for" in queued.reason) == (True, True)
        is_down = False
        await asyncio.sleep(3600)
        assert tickets == {}


@in_virtual_time
async def test_an_operators_action_that_is_not_awaited_warns():
    async with MemoryCluster().connect() as connection:
        with pytest.warns(RuntimeWarning, match="Operator.no_effect was never awaited"):  # noqa: PT031
            Operator(connection, "ada").no_effect("7")
            gc.collect()
