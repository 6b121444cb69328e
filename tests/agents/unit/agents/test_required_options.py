"""Plain `@fenced` is as strict as the four kinds."""

import asyncio

import pytest

from epochfence import fenced, fenced_create, fenced_idempotent, fenced_irreversible, this_call
from epochfence.agents import NotDone
from epochfence.errors import UsageError
from tests.support.logs.shop import scene

WITH_BEFORE = {"resource": repr, "before": repr}


@pytest.mark.parametrize(
    ("decorator", "options", "missing"),
    [
        (fenced, {"undo": None}, ["key"]),
        (fenced, {"undo": None, "idempotent": True, "in_doubt": "finish"}, ["key"]),
        (fenced, {"undo": None, "lookup": repr}, ["key", "settle"]),
        (fenced, {"undo": repr, "settle": 5}, ["deferred"]),
        (fenced, {"undo": repr, "lookup": repr}, ["settle", "deferred"]),
        (fenced_create, {"undo": repr, "lookup": repr}, ["settle"]),
        (fenced_irreversible, {"key": None, "lookup": repr}, ["settle"]),
    ],
)
def test_one_error_names_each_missing_option(decorator, options, missing):
    with pytest.raises(UsageError) as caught:
        decorator(**options)
    assert [name for name in ("key", "settle", "deferred") if f"needs {name}=" in str(caught.value)] == missing
    answers = {"key": None, "settle": 5, "deferred": False}
    decorator(**options, **{name: answers[name] for name in missing})(lambda: None)


@pytest.mark.parametrize(
    ("decorator", "options"),
    [
        (fenced, {"undo": repr}),
        (fenced, {"undo": repr, "settle": 0}),
        (fenced, {"undo": repr, "settle": 5, **WITH_BEFORE}),
        (fenced, {"undo": None, "key": None, "settle": 5}),
        (fenced_create, {"undo": repr, "settle": 5}),
        (fenced_idempotent, {"key": None, "lookup": repr}),
    ],
)
def test_nothing_is_asked_that_does_not_matter(decorator, options):
    decorator(**options)(lambda: None)


@pytest.mark.parametrize("error", ["Error: 503 Service Unavailable", False, {"detail": "try later"}])
@scene
async def test_a_returned_error_does_not_use_up_the_key(shop, error):
    seats, errors = {}, [error]

    @fenced(undo=lambda undo: seats.pop(undo.uuid, None), key="order")
    async def book(order: int):
        if errors:
            return errors.pop()
        seats[this_call().uuid] = order
        return "booked"

    fence = await shop.open(book)
    assert isinstance(await shop.ask(fence, book, 7), NotDone)
    await asyncio.sleep(60)
    assert await shop.ask(fence, book, 7) == "booked"
    assert list(seats.values()) == [7]


@pytest.mark.parametrize("options", [{}, {"failed": None}])
@scene
async def test_an_undo_that_returns_an_error_runs_again(shop, options):
    seats, errors = {}, [{"ok": False, "error": "locked"}]

    async def cancel(undo):
        return errors.pop() if errors else seats.pop(undo.uuid)

    @fenced(undo=cancel, **options)
    async def book(seat: int) -> None:
        seats[this_call().uuid] = seat

    fence = await shop.open(book)
    await shop.ask(fence, book, 12)
    assert len((await fence.rollback("trip")).undone) == 1
    assert seats == {}


@scene
async def test_with_failed_none_any_result_is_a_success(shop, caplog):
    @fenced(undo=None, key=None, failed=None)
    async def open_ticket(title: str) -> str:
        return title

    assert await shop.ask(await shop.open(open_ticket), open_ticket, "Error in checkout") == "Error in checkout"
    assert "looks like an error" not in caplog.text
