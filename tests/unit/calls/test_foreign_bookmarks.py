"""A rollback with another conversation's bookmark: right in a fork, and a mistake anywhere else."""

import pytest
from structlog.testing import capture_logs

from epochfence.agents.restoring import History, rollback_to
from epochfence.errors import UsageError
from tests.support.logs.shop import scene

ROLLBACKS = {
    "rollback": lambda fence, bookmark: fence.rollback("mine", bookmark=bookmark),
    "rewind": lambda fence, bookmark: rollback_to(fence, History("mine", bookmark, [])),
}


@pytest.mark.parametrize("how", ROLLBACKS)
@pytest.mark.parametrize("chats", [["mine", "other"], ["other", "mine", "other"]])
@scene
async def test_a_bookmark_that_is_newer_than_a_call_is_refused(shop, chats, how):
    fence, add = await shop.replica()
    for chat in chats:
        await shop.ask(fence, add, chat, conversation=chat)
    bookmark = (await fence.missed("other")).bookmark
    await shop.ask(fence, add, "later", conversation="mine")
    with pytest.raises(UsageError, match="belongs to another conversation"):
        await ROLLBACKS[how](fence, bookmark)
    assert not shop.undone


@scene
async def test_a_fork_rolls_back_to_its_start_while_its_parent_goes_on(shop):
    fence, add = await shop.replica()
    await shop.ask(fence, add, "shared", conversation="parent")
    bookmark = (await fence.missed("parent")).bookmark
    for chat in ("mine", "parent"):
        await shop.ask(fence, add, chat, conversation=chat)
    with capture_logs() as lines:
        await fence.rollback("mine", bookmark=bookmark)
    assert shop.changed == {"shared": 1, "parent": 1}
    assert not [line for line in lines if line["log_level"] == "warning"]


@scene
async def test_a_bookmark_that_the_log_cannot_date_selects_all_calls_and_warns(shop):
    fence, add = await shop.replica()
    await shop.ask(fence, add, "row")
    with capture_logs() as lines:
        await fence.rollback("trip", bookmark="1a2b3c4d-9000/2")
    assert not shop.changed
    assert "does not know" in lines[0]["event"]
