"""A subclass of str can equal a conversation's id, and be formatted as another text."""

from enum import Enum, StrEnum

import pytest

from epochfence.agents import fenced
from tests.support.logs.shop import scene

MIXIN = Enum("Chat", {"TRIP": "trip-7"}, type=str).TRIP
STR_ENUM = StrEnum("Chat", {"TRIP": "trip-7"}).TRIP


@pytest.mark.parametrize(("conversation", "warnings"), [(MIXIN, 1), (MIXIN.value, 0), (STR_ENUM, 0)], ids=repr)
@scene
async def test_a_rollback_by_an_equal_id_leaves_no_effect_without_a_warning(shop, caplog, conversation, warnings):
    seats = set()

    @fenced(undo=lambda undo: seats.discard(undo.args["seat"]))
    async def book(seat: int) -> None:
        seats.add(seat)

    fence = await shop.open(book)
    for seat, scope in enumerate(["trip-7", conversation, conversation]):
        with fence.step(scope, step=seat, tool_call_id="a"):
            await book(seat)
    await fence.rollback("trip-7")
    assert caplog.text.count("a rollback by its value misses") == warnings
    assert seats == ({1, 2} if warnings else set())
    await fence.rollback(conversation)
    assert seats == set()
