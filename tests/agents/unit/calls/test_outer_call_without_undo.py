"""An inner call's undo must not overwrite its outer call, whose write to the same resource stays."""

import asyncio

import pytest

from epochfence.agents import fenced
from epochfence.calls.locks.resource_conflicts import PARENT_EFFECT_REASON
from tests.support.logs.shop import scene


@pytest.mark.parametrize("rollback_at_s", [2, 9], ids=["while it runs", "after its success"])
@scene
async def test_a_rollback_keeps_the_write_of_an_outer_call_without_an_undo(shop, rollback_at_s):
    row = []

    async def restore(undo):
        row[:] = undo.before

    async def read(args):
        return list(row)

    async def undo_slowly(undo):
        await asyncio.sleep(5)

    @fenced(undo=restore, resource=lambda args: "row", before=read)
    async def inner() -> None:
        row.append("inner")

    @fenced(undo=None, key=None, resource=lambda args: "row")
    async def outer() -> None:
        await inner()
        await asyncio.sleep(3)
        row.append("outer")

    @fenced(undo=undo_slowly)
    async def later() -> None:
        pass

    fence = await shop.open(inner, outer, later)
    call = asyncio.create_task(shop.ask(fence, outer))
    await asyncio.sleep(1)
    await shop.ask(fence, later)
    await asyncio.sleep(rollback_at_s - 1)
    report = await fence.rollback("trip")
    await call
    assert row == ["inner", "outer"]
    assert PARENT_EFFECT_REASON in [one.reason for one in report.not_undone]
