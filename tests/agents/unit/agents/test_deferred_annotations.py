"""Since Python 3.14, an annotation needs no quotes around a name that does not exist at run time."""

import sys
from typing import TYPE_CHECKING, get_type_hints

import pytest

from epochfence.agents import fenced
from tests.support.logs.shop import scene

if TYPE_CHECKING:
    from sqlite3 import Connection

    from epochfence.agents import Undo


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at once")
@scene
async def test_a_tool_and_its_undo_may_name_types_that_only_a_type_checker_imports(shop):
    async def remove(undo: Undo) -> None:
        shop.rows[undo.args["seat"]] -= 1

    @fenced(undo=remove, unlogged=["database"])
    async def book(seat: tuple[int, str], database: Connection | None = None) -> tuple[int, str]:
        shop.rows[seat] += 1
        return seat

    fence = await shop.open(book)
    assert [await shop.ask(fence, book, (7, "a"), step=1) for _ in range(2)] == [(7, "a")] * 2
    assert shop.changed == {(7, "a"): 1}
    await fence.rollback("trip")
    assert shop.changed == {}


def test_a_fenced_function_keeps_annotations_that_were_assigned_to_it():
    """Tools that are generated from a specification get theirs this way, and frameworks make a schema of them."""

    def book(seat):
        return seat

    book.__annotations__ = {"seat": int}
    assert get_type_hints(fenced(undo=None, key=None)(book)) == {"seat": int}
