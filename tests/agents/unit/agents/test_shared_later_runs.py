"""A conversation that shares a key's second run holds it like a first one, until its own rollback."""

from contextlib import suppress

import pytest

from epochfence import NotDone, fenced_create, this_call
from tests.support.logs.shop import scene


@pytest.mark.parametrize("first_run", ["fails", "is rolled back"])
@scene
async def test_the_last_rollback_undoes_it(shop, first_run):
    tickets, runs = set(), []

    @fenced_create(undo=lambda undo: tickets.discard(undo.uuid), key="order", share_result=True)
    async def open_ticket(order: int) -> str:
        runs.append(order)
        tickets.add(this_call().uuid)
        if first_run == "fails" and len(runs) == 1:
            raise ConnectionResetError
        return "open"

    fence = await shop.open(open_ticket)
    with fence.step("carl", step=1, tool_call_id="a"), suppress(NotDone):
        await open_ticket(7)
    await fence.rollback("carl")
    for chat in ("ada", "bob"):
        with fence.step(chat, step=1, tool_call_id="a"):
            assert await open_ticket(7) == "open"
    await fence.rollback("ada")
    assert (len(runs), len(tickets)) == (2, 1)
    await fence.rollback("bob")
    assert tickets == set()
