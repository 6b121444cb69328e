"""A fence as a person on call meets it: its alarms, its spans, and its calls in the audit."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from epochfence.agents import Fence, NotDone, fenced
from epochfence.audit import make_report, read_timeline
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.render.messages import suggest_commands
from epochfence.audit.search import find_calls
from epochfence.audit.summaries import read_conversation
from epochfence.audit.time_ranges import ALL_TIME
from epochfence.clients.operator import Operator
from epochfence.stories import State
from epochfence.testing import MemoryCluster, run


class Shop:
    def __init__(self):
        self.cluster, self.told, self.refunds, self.is_away = MemoryCluster(), [], [], False

        async def refund(undo):
            if self.is_away:
                raise RuntimeError("503")
            self.refunds.append(undo.args["order"])

        @fenced(undo=refund, timeout=1, settle=1, deferred=True)
        async def charge(order: int, seconds: float = 0) -> str:
            await asyncio.sleep(seconds)
            return "ch_1"

        @fenced(undo=refund, timeout=1, key=lambda args: args["order"])
        async def invoice(order: int) -> str:
            return await charge(order + 1)

        @fenced(undo=None, key=None, timeout=1)
        async def mail(order: int) -> None:
            pass

        self.charge, self.invoice, self.mail = charge, invoice, mail

    async def tell(self, story):
        self.told.append(story)

    @asynccontextmanager
    async def open(self):
        async with (
            self.cluster.connect() as self.connection,
            Fence.open(
                [self.charge, self.invoice, self.mail],
                name="shop",
                connection=self.connection,
                on_attention=self.tell,
                tenant=None,
            ) as fence,
        ):
            yield fence

    async def charge_late(self, fence):
        with fence.step("c1", step=1, tool_call_id="a"), pytest.raises(NotDone):
            await self.charge(4711, 2)
        await asyncio.sleep(3_600)


def test_a_refund_that_keeps_failing_is_told_once_and_is_not_tried_after_a_keep():
    shop = Shop()

    async def scene():
        async with shop.open() as fence:
            shop.is_away = True
            await shop.charge_late(fence)
            (story,) = shop.told
            assert (story.tool, story.conversation, story.undo_error) == ("shop/charge", "c1", "RuntimeError: 503")
            async for _ in Operator(shop.connection, "ada").keep(story.call_id):
                pass
            shop.is_away = False
            await asyncio.sleep(3_600)
            with fence.step("c1", step=1, tool_call_id="a"), pytest.raises(NotDone) as told:
                await shop.charge(4711, 2)
            assert "undone" not in str(told.value)

    run(scene())
    assert shop.refunds == []
    assert [story.state for story in find_calls(shop.cluster, "4711").summaries] == [State.KEPT]


def test_a_conversation_shows_keyed_and_inner_calls_and_their_rollback():
    shop = Shop()

    async def scene():
        async with shop.open() as fence:
            with fence.step("c1", step=1, tool_call_id="a"):
                await shop.invoice(1)
            await asyncio.sleep(1)
            await fence.rollback("c1")

    run(scene())
    stories = {story.tool: story for story in read_conversation(shop.cluster, "c1", ALL_TIME)}
    assert stories["shop/charge"].outer == stories["shop/invoice"].call_id
    assert (
        stories["shop/charge"].sentence
        == "charge for order 2 succeeded, and its undo was asked for later. It is undone."
    )
    assert {story.state for story in stories.values()} == {State.UNDONE}
    assert find_calls(shop.cluster, "", OutcomeFilter(outcome_unknown=True)).summaries == []


def test_an_unlogged_argument_does_not_reach_the_log_in_the_message_of_an_error():
    cluster = MemoryCluster()

    @fenced(undo=None, key=None, timeout=1, unlogged=["card"])
    async def charge(order: int, card: str) -> None:
        raise ConnectionError(f"no answer for card {card}")

    async def scene():
        async with cluster.connect() as connection, Fence.open([charge], connection=connection, tenant=None) as fence:
            with fence.step("c1", step=1, tool_call_id="a"), pytest.raises(NotDone):
                await charge(4711, "4242424242424242")

    run(scene())
    (story,) = find_calls(cluster, "4711").summaries
    assert story.tool_error == "ConnectionError"
    assert story.to_json(bodies=True)["arguments"] == {"order": 4711}


def test_a_rollback_with_a_failing_undo_does_not_read_as_undone():
    shop, stories = Shop(), {}

    async def scene():
        async with shop.open() as fence:
            with fence.step("c1", step=1, tool_call_id="a"):
                await shop.charge(4711)
            shop.is_away = True
            rollback = asyncio.create_task(fence.rollback("c1"))
            await asyncio.sleep(60)
            stories.update((story.tool, story) for story in read_conversation(shop.cluster, "c1", ALL_TIME))
            shop.is_away = False
            await rollback

    run(scene())
    assert stories["shop/charge"].state is State.NEEDS_A_PERSON
    assert stories["shop/rollback"].sentence == "rollback was asked for. Its calls are being undone."
    assert [story.undoes for story in shop.told] == [stories["shop/charge"].call_id]
    assert shop.told[0].conversation == "c1"


async def sold_out(fence, *calls):
    with suppress(LookupError):
        async with fence.transaction("trip-7", timeout=60):
            for one in calls:
                await one
            raise LookupError("sold out")


def test_a_charge_whose_undo_waits_behind_a_failing_one_does_not_read_as_simply_done():
    shop, stories = Shop(), []

    async def scene():
        async with shop.open() as fence:
            shop.is_away = True
            block = asyncio.create_task(sold_out(fence, shop.charge(4711), shop.charge(4712)))
            await asyncio.sleep(120)
            stories.extend(story for order in ("4711", "4712") for story in find_calls(shop.cluster, order).summaries)
            stories.append(read_timeline(shop.cluster, stories[0].call_id).story)
            shop.is_away = False
            await block

    run(scene())
    waiting, failing, in_timeline = stories
    assert waiting.sentence.endswith("The call around it is being undone, and its own undo has not begun.")
    assert in_timeline.sentence == waiting.sentence
    assert failing.sentence.endswith("Earlier calls that are taken back with it wait for this undo.")
    assert find_calls(shop.cluster, "4711").summaries[0].sentence.endswith("It is undone.")


def test_a_transaction_with_a_mail_is_not_advised_to_be_undone_again():
    shop = Shop()

    async def scene():
        async with shop.open() as fence:
            await sold_out(fence, shop.mail(4711))
            await asyncio.sleep(60)

    run(scene())
    block, mail = read_conversation(shop.cluster, "trip-7", ALL_TIME)
    assert block.sentence.startswith("transaction trip-7 ended with an error")
    assert "--no-effect" in block.command
    assert mail.sentence.endswith("The call around it needs a person.")
    assert "resolve" not in suggest_commands({block.tool: 1})[0].command
    (group,) = make_report(shop.cluster).groups
    assert (
        group.reason == "LookupError: sold out; the undo was refused: its inner call shop/mail was not undone: no undo"
    )


@pytest.fixture
def spans(monkeypatch):
    """A provider for this test alone, because the global one can be set only once."""
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter


def test_a_call_its_undo_and_its_late_answer_are_in_the_trace_of_the_run_and_find_takes_its_id(spans):
    shop = Shop()

    async def scene():
        async with shop.open() as fence:
            with trace.get_tracer("agent").start_as_current_span("run"):
                await shop.charge_late(fence)

    run(scene())
    named = {one.name: one for one in spans.get_finished_spans()}
    assert named.keys() == {"run", "call shop/charge", "undo shop/charge", "late answer shop/charge"}
    call = named.pop("call shop/charge")
    assert call.parent.span_id == named.pop("run").context.span_id
    assert {(one.parent.trace_id, one.parent.span_id) for one in named.values()} == {call.context[:2]}
    assert call.attributes["epochfence.outcome"] == "being undone"
    assert "4711" not in str([dict(one.attributes) for one in spans.get_finished_spans()])
    (story,) = find_calls(shop.cluster, f"{call.context.trace_id:032x}").summaries
    assert story.call_id == call.attributes["epochfence.call_id"]
