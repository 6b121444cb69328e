"""The undo of a failed batch removes no row that its correction has confirmed."""

import asyncio

import pytest

from epochfence import fenced_create, this_call
from epochfence.agents import NotDone
from tests.support.logs.shop import scene

FORMS = {
    "a list": lambda names: names,
    "a dict": lambda names: dict.fromkeys(names, "member"),
    "a list of dicts in a dict": lambda names: {"rows": [{"name": name} for name in names]},
}


def build_tool(members):
    async def remove(undo):
        await asyncio.sleep(3)
        for name in [name for name, call in members.items() if call == undo.uuid]:
            del members[name]

    @fenced_create(undo=remove, timeout=5, settle=2)
    async def add(batch: list | dict) -> None:
        names = [row["name"] for row in batch["rows"]] if "rows" in batch else batch
        for name in names:
            if " " in name:
                raise ConnectionResetError
            members.setdefault(name, this_call().uuid)

    return add


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("replica", [0, 1])
@scene
async def test_a_correction_waits_for_the_undo(shop, form, replica):
    members = {}
    tools = [build_tool(members), build_tool(members)]
    fences = [await shop.open(tool) for tool in tools]
    assert isinstance(await shop.ask(fences[0], tools[0], FORMS[form](["ada", "b ob"])), NotDone)

    assert await shop.ask(fences[replica], tools[replica], FORMS[form](["ada", "bob"])) is None
    await asyncio.sleep(60)

    assert sorted(members) == ["ada", "bob"]


@pytest.mark.parametrize(("names", "conversation"), [(["eve"], "trip"), (["ada"], "another")])
@scene
async def test_other_rows_and_other_conversations_do_not_wait(shop, names, conversation):
    add = build_tool({})
    fence = await shop.open(add)
    await shop.ask(fence, add, ["ada", "b ob"])

    async with asyncio.timeout(1):
        assert await shop.ask(fence, add, names, conversation=conversation) is None
