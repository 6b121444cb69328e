"""A secret inside an argument does not hide the argument's other fields when a model's calls are compared."""

from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, SecretStr

from epochfence.agents import fenced
from epochfence.agents.loop import ToolLoop
from tests.support.logs.shop import scene

TEA = {"item": "tea", "card": "4242424242424242"}
OTHER_ORDERS = [TEA | {"item": "coffee"}, TEA | {"cups": 2}, TEA | {"cups": "2"}, TEA | {"card": "5555555555554444"}]


class Order(BaseModel):
    item: str
    card: SecretStr
    cups: int = 1
    id: UUID = Field(default_factory=uuid4)


async def open_till(shop, **options):
    """Return the orders that were paid, and a function that plays a model's call."""
    paid = []

    @fenced(undo=None, **options)
    async def pay(table: int, order: Order) -> str:
        paid.append(order)
        return f"payment {len(paid)}"

    fence = await shop.open(pay)

    async def request(order, response_id="first"):
        loop = ToolLoop(fence, "chat", [{"role": "user", "content": "Please"}], {"pay": pay})
        return await loop.call("pay", {"table": 7, "order": order}, response_id=response_id, tool_call_id="call_0")

    return paid, request


@pytest.mark.parametrize("other", OTHER_ORDERS)
@scene
async def test_another_order_under_a_reused_tool_call_id_runs_once(shop, other):
    paid, request = await open_till(shop)

    results = [await request(order) for order in (TEA, other, TEA, other)]

    assert results == ["payment 1", "payment 2", "payment 1", "payment 2"]
    assert len(paid) == 2
    assert TEA["card"] not in str(shop.cluster.decisions())


@pytest.mark.parametrize("other", OTHER_ORDERS)
@scene
async def test_another_order_under_the_same_key_is_not_reported_as_paid(shop, other):
    paid, request = await open_till(shop, key="table")
    await request(TEA)

    text = await request(other, response_id="second")

    assert "payment 1" not in text
    assert "order" in text
    assert len(paid) == 1


@pytest.mark.parametrize(("options", "response_id"), [({}, "first"), ({"key": "table"}, "second")])
@scene
async def test_a_retry_is_recognized_although_its_order_has_a_new_id(shop, options, response_id):
    paid, request = await open_till(shop, **options)
    await request(TEA | {"cups": 2})

    assert await request({"cups": 2.0} | TEA, response_id) == "payment 1"
    assert len(paid) == 1
