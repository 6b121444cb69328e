"""What the model sent tells a retry from a new call, also if an argument has a secret or a generated id inside."""

from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, SecretStr
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, Tool, ToolApproved
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, ToolCallPart, UserPromptPart
from pydantic_ai.models.function import FunctionModel

from epochfence.agents import fenced
from epochfence.agents.loop import ToolLoop
from epochfence.agents.pydantic_ai import FenceCapability
from tests.support.logs.shop import scene

TEA = {"item": "tea", "card": "4242424242424242"}
OTHER_ORDERS = [TEA | {"item": "coffee"}, TEA | {"cups": 2}, TEA | {"cups": "3"}, TEA | {"card": "5555555555554444"}]


class PlainOrder(BaseModel):
    item: str
    card: str
    cups: int = 1
    id: UUID = Field(default_factory=uuid4)


class SecretOrder(PlainOrder):
    card: SecretStr


@dataclass
class SecretDataclass:
    item: str
    card: SecretStr
    cups: int = 1
    id: UUID = field(default_factory=uuid4)


def create_tool(order_class, paid, **options):
    @fenced(undo=None, **options)
    async def pay(table: int, order: order_class, tip: int = 0) -> str:
        paid.append(order)
        return f"payment {len(paid)}"

    return pay


def repeat_last_result(messages, _):
    return ModelResponse([TextPart(str(messages[-1].parts[0].content))])


def create_history(arguments, response_id):
    """A chat that was saved after the model had asked for the tool."""
    response = ModelResponse([ToolCallPart("pay", arguments, "call_0")])
    return [ModelRequest([UserPromptPart(f"Please, {response_id}")]), response]


async def on_tool_loop(fence, pay, arguments, response_id):
    loop = ToolLoop(fence, response_id, [{"role": "user", "content": "Please"}], {"pay": pay})
    return await loop.call("pay", arguments, response_id=response_id, tool_call_id="call_0")


async def on_pydantic_ai(fence, pay, arguments, response_id):
    agent = Agent(
        FunctionModel(repeat_last_result), tools=[pay], capabilities=[FenceCapability(fence, restore="nothing")]
    )
    result = await agent.run(message_history=create_history(arguments, response_id), conversation_id=response_id)
    return result.output


each_adapter = pytest.mark.parametrize("play", [on_tool_loop, on_pydantic_ai])
each_class = pytest.mark.parametrize("order_class", [PlainOrder, SecretOrder, SecretDataclass])


@each_adapter
@each_class
@scene
async def test_each_order_under_a_reused_tool_call_id_runs_once(shop, play, order_class):
    paid = []
    fence = await shop.open(pay := create_tool(order_class, paid))

    results = [await play(fence, pay, {"table": 7, "order": order}, "first") for order in [TEA, *OTHER_ORDERS, TEA]]

    assert results == [f"payment {number}" for number in (1, 2, 3, 4, 5, 1)]
    assert len(paid) == 5
    assert (TEA["card"] in str(shop.cluster.decisions())) == (order_class is PlainOrder)


@each_adapter
@scene
async def test_a_changed_order_with_a_secret_is_recognized_when_it_is_retried(shop, play):
    paid = []
    fence = await shop.open(pay := create_tool(SecretOrder, paid))

    results = [await play(fence, pay, {"table": 7, "order": order}, "first") for order in [TEA, *OTHER_ORDERS] * 2]

    assert results == [f"payment {number}" for number in range(1, 6)] * 2
    assert len(paid) == 5


@each_adapter
@each_class
@scene
async def test_under_one_key_only_an_equal_order_gets_the_first_result(shop, play, order_class):
    paid = []
    fence = await shop.open(pay := create_tool(order_class, paid, key="table"))
    await play(fence, pay, {"table": 7, "order": TEA}, "first")

    for other in OTHER_ORDERS:
        assert "other arguments" in await play(fence, pay, {"table": 7, "order": other}, "second")
    assert await play(fence, pay, {"order": TEA, "tip": 0, "table": 7.0}, "third") == "payment 1"
    assert len(paid) == 1


@each_class
@scene
async def test_pydantic_ai_spreads_a_sole_parameter_over_the_arguments(shop, order_class):
    paid = []

    @fenced(undo=None)
    async def pay(order: order_class) -> str:
        paid.append(order.item)
        return order.item

    fence = await shop.open(pay)

    results = [await on_pydantic_ai(fence, pay, order, "first") for order in [TEA, OTHER_ORDERS[0], TEA]]

    assert (results, paid) == (["tea", "coffee", "tea"], ["tea", "coffee"])


@scene
async def test_arguments_that_an_approval_overrides_count_as_sent(shop):
    paid = []
    fence = await shop.open(pay := create_tool(SecretOrder, paid))
    agent = Agent(
        FunctionModel(repeat_last_result),
        tools=[Tool(pay, requires_approval=True)],
        output_type=[str, DeferredToolRequests],
        capabilities=[FenceCapability(fence, restore="nothing")],
    )

    for item in ["coffee", "juice", "coffee"]:
        approval = ToolApproved(override_args={"table": 7, "order": TEA | {"item": item}})
        await agent.run(
            message_history=create_history({"table": 7, "order": TEA}, "first"),
            deferred_tool_results=DeferredToolResults(approvals={"call_0": approval}),
            conversation_id="first",
        )

    assert [order.item for order in paid] == ["coffee", "juice"]
