"""A row comes back from the log with its columns in their order, so an undo can bind them by position."""

from collections import OrderedDict
from dataclasses import dataclass
from datetime import date
from types import MappingProxyType

import pytest
from pydantic import BaseModel

from epochfence.agents import fenced
from tests.support.logs.shop import scene

ROW = {"stock": 3, "price": 950, "id": 1}


class Model(BaseModel, extra="allow"):
    row: dict[str, int] | None = None


@dataclass
class Record:
    row: dict


VALUES = {
    "dict": (ROW, lambda value: value),
    "nested": ([{"row": ROW, "day": date(2030, 1, 2)}], lambda value: value[0]["row"]),
    "numbers as keys": ({9: 3, 10: 950, 1: 1}, lambda value: value),
    "OrderedDict": (OrderedDict(ROW), lambda value: value),
    "mapping": (MappingProxyType(ROW), lambda value: value),
    "model": (Model(row=ROW), lambda value: value.row),
    "extra fields": (Model(**ROW), lambda value: value.model_extra),
    "dataclass": (Record(OrderedDict(ROW)), lambda value: value.row),
}


@pytest.mark.parametrize("is_annotated", [False, True])
@pytest.mark.parametrize("name", VALUES)
@scene
async def test_before_keeps_its_order(shop, name, is_annotated):
    value, get_row = VALUES[name]
    restored = []

    async def read(args):
        return value

    async def restore(undo):
        restored.append(list(get_row(undo.before).values()))

    if is_annotated:
        read.__annotations__["return"] = type(value)

    @fenced(undo=restore, resource=str, before=read)
    async def delete() -> None: ...

    fence = await shop.open(delete)
    await shop.ask(fence, delete)
    await fence.rollback("trip")
    assert restored == [[3, 950, 1]]


@pytest.mark.parametrize("make_row", [dict, OrderedDict])
@scene
async def test_a_result_keeps_its_order_for_the_undo_and_a_replay(shop, make_row):
    restored = []

    async def restore(undo):
        restored.append(list(undo.result))

    @fenced(undo=restore)
    async def delete():
        return make_row(ROW)

    fence, other = await shop.open(delete), await shop.open(delete)
    await shop.ask(fence, delete, step=1)
    assert list(await shop.ask(other, delete, step=1)) == list(ROW)
    await other.rollback("trip")
    assert restored == [list(ROW)]
