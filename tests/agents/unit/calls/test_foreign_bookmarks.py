"""A rollback refuses another conversation's bookmark, which would select all of its calls."""

import pytest

from epochfence.errors import UsageError
from tests.support.logs.shop import scene


@pytest.mark.parametrize("chats", [["other"], ["mine", "other"], ["other", "mine"]])
@scene
async def test_another_conversations_bookmark_is_refused_with_advice_that_works(shop, chats):
    fence, add = await shop.replica()
    for chat in chats:
        await shop.ask(fence, add, chat, conversation=chat)
    bookmark = (await fence.missed("other")).bookmark
    await shop.ask(fence, add, "later", conversation="mine")
    with pytest.raises(UsageError, match=r"belongs to another conversation.*leave bookmark= out"):
        await fence.rollback("mine", bookmark=bookmark)
    assert not shop.undone
    await fence.rollback("mine")
    assert shop.changed == {"other": 1}


@scene
async def test_the_bookmark_of_an_unknown_conversation_is_refused(shop):
    fence, add = await shop.replica()
    await shop.ask(fence, add, "row")
    with pytest.raises(UsageError, match="belongs to another conversation"):
        await fence.rollback("trip", bookmark="1a2b3c4d-9000/2")
    assert shop.changed == {"row": 1}
