"""Mistakes with `@fenced`, `carry` and undos are reported with their fix."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from epochfence.agents import carry, fenced, this_call
from epochfence.agents.runtime_tools import to_runtime_tool
from epochfence.calls import Effect
from epochfence.calls.tenancy.tenants import Tenants
from epochfence.errors import UsageError
from tests.support.logs.shop import scene


def release(undo): ...


def run_undo(undo):
    tool = fenced(undo=undo, name="book")(lambda: None).__fenced__
    effect = Effect("call", b"{}", "key", b'{"result":{}}', before=None, labels={}, is_last=True, run=SimpleNamespace())
    asyncio.run(to_runtime_tool(tool, "", Tenants()).undo(effect))


@pytest.mark.parametrize("work", [release, partial(release, None), map(release, [1]), (release(seat) for seat in [1])])
def test_an_undo_that_only_returns_its_work_has_failed(work):
    with pytest.raises(UsageError, match="return None"):
        run_undo(lambda undo: work)


@scene
async def test_an_undo_that_returns_the_handler_that_it_removed_ends_at_its_second_run(shop):
    handlers = {}

    async def unsubscribe(undo):
        return handlers.pop(undo.uuid, None)

    @fenced(undo=unsubscribe)
    async def subscribe() -> None:
        handlers[this_call().uuid] = release

    fence = await shop.open(subscribe)
    await shop.ask(fence, subscribe)
    assert len((await fence.rollback("trip")).undone) == 1
    assert handlers == {}


@pytest.mark.parametrize(
    ("mistake", "error_class", "fix"),
    [
        (lambda: fenced(undo=release)(SimpleNamespace), UsageError, "is a class"),
        (lambda: fenced(undo=[release, release]), UsageError, "one function that calls each"),
        (lambda: fenced(undo=lambda self, undo: None), UsageError, "gets no self"),
        (lambda: carry("booked"), UsageError, r"carry\(book\), 12"),
    ],
)
def test_a_wrong_function_gets_a_fix(mistake, error_class, fix):
    with pytest.raises(error_class, match=fix):
        mistake()
