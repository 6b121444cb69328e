"""A model's retry is told from a new call, also if an argument has a secret or a generated id inside."""

from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, SecretStr
from pydantic_ai import Agent
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, ToolCallPart, UserPromptPart
from pydantic_ai.models.function import FunctionModel

from epochfence.agents import fenced
from epochfence.agents.loop import ToolLoop
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.errors import UsageError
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
async def test_a_retry_is_recognized_although_its_order_has_a_new_id(shop, play, order_class):
    paid = []
    fence = await shop.open(pay := create_tool(order_class, paid))

    results = [await play(fence, pay, {"table": 7, "order": TEA}, "first") for _ in range(2)]

    assert (results, len(paid)) == (["payment 1"] * 2, 1)


@each_adapter
@scene
async def test_generated_ids_are_found_in_lists_and_dicts(shop, play):
    paid = []
    fence = await shop.open(pay := create_tool(dict[str, list[PlainOrder]], paid))

    results = [await play(fence, pay, {"table": 7, "order": {"drinks": [TEA, TEA]}}, "first") for _ in range(2)]

    assert (results, len(paid)) == (["payment 1"] * 2, 1)


@each_adapter
@scene
async def test_each_other_order_under_a_reused_tool_call_id_runs(shop, play):
    paid = []
    fence = await shop.open(pay := create_tool(PlainOrder, paid))

    for order in [TEA, *OTHER_ORDERS, TEA | {"id": str(uuid4())}]:
        await play(fence, pay, {"table": 7, "order": order}, "first")

    assert len(paid) == len(OTHER_ORDERS) + 2


@each_adapter
@pytest.mark.parametrize("order_class", [SecretOrder, SecretDataclass])
@pytest.mark.parametrize("other", OTHER_ORDERS[:3])
@scene
async def test_another_order_with_the_same_secret_and_tool_call_id_is_refused(shop, play, order_class, other):
    paid = []
    fence = await shop.open(pay := create_tool(order_class, paid))
    await play(fence, pay, {"table": 7, "order": other}, "first")

    with pytest.raises(UsageError, match="Make the secret a parameter of its own"):
        await play(fence, pay, {"table": 7, "order": TEA}, "first")

    assert len(paid) == 1


@each_adapter
@each_class
@scene
async def test_another_order_under_the_same_key_is_not_reported_as_paid(shop, play, order_class):
    paid = []
    fence = await shop.open(pay := create_tool(order_class, paid, key="table"))
    await play(fence, pay, {"table": 7, "order": TEA}, "first")

    for other in OTHER_ORDERS:
        assert "other arguments" in await play(fence, pay, {"table": 7, "order": other}, "second")

    assert len(paid) == 1


@each_adapter
@scene
async def test_an_equal_order_with_a_secret_gets_the_result_of_its_key(shop, play):
    paid = []
    fence = await shop.open(pay := create_tool(SecretOrder, paid, key="table"))
    await play(fence, pay, {"table": 7, "order": TEA}, "first")

    assert await play(fence, pay, {"order": TEA | {"cups": 1}, "tip": 0, "table": 7.0}, "second") == "payment 1"
