"""A user's subclass of a public class overrides a released name, and the package calls the override."""

import asyncio

import pytest

from epochfence import Fence, fenced
from epochfence.audit import Change, what_if
from epochfence.calls import Calls, Identity, Request, Tool
from epochfence.clients.operator import Operator
from epochfence.stories import Story
from epochfence.testing import MemoryCluster, run


def overriding(base, name):
    """Return a subclass that overrides a method or property, and a list that records each use of the override."""
    uses = []

    def override(self):
        uses.append(name)
        return getattr(super(subclass, self), name)

    subclass = type("Subclass", (base,), {name: property(override)})
    return subclass, uses


async def book(call):
    return b"booked"


async def cancel(effect):
    pass


async def book_once(tool_class=Tool, identity_class=Identity):
    cluster = MemoryCluster()
    tool = tool_class("book", cancel)
    async with cluster.connect() as connection, Calls.open(connection, [tool]) as calls:
        await calls.run(Request(tool, b"seat 12", book, identity_class("order"), "trip"))
    return cluster


@pytest.mark.parametrize("name", ["checked", "of_parameters", "of_call", "words"])
def test_what_if_uses_the_overrides_of_a_change(name):
    subclass, uses = overriding(Change, name)
    what_if(run(book_once()), subclass(max_epochs=3)).to_json()
    assert uses


@pytest.mark.parametrize("name", ["finishes", "longest_ms", "quiet_ms"])
def test_a_call_uses_the_overrides_of_its_tool(name):
    subclass, uses = overriding(Tool, name)
    run(book_once(tool_class=subclass))
    assert uses


def test_an_identity_can_compute_its_first_id():
    class TenantIdentity(Identity):
        @property
        def first_id(self):
            return f"tenant/{self.local_id}"

        @first_id.setter
        def first_id(self, value):
            self.local_id = value

    assert run(book_once(identity_class=TenantIdentity)).decisions("tenant/order")


@pytest.mark.parametrize("name", ["take", "outer", "is_answered", "is_success", "finished_by"])
def test_a_story_uses_its_overrides(name):
    subclass, uses = overriding(Story, name)
    story = subclass.of("order", [committed.decision for committed in run(book_once()).decisions("order")])
    story.to_json(bodies=True)
    assert uses


def test_a_fence_uses_its_override_of_in_log_for_former_tool_names():
    subclass, uses = overriding(Fence, "in_log")

    @fenced(undo=cancel, key="seat", was=["hold"])
    async def reserve(seat: int):
        return "reserved"

    async def scenario():
        async with (
            MemoryCluster().connect() as connection,
            subclass.open([reserve], connection=connection, tenant=None),
        ):
            await reserve(12)

    run(scenario())
    assert uses


@pytest.mark.parametrize("name", ["take_back", "give_up"])
def test_taking_back_a_running_call_uses_the_overrides_of_calls(name):
    subclass, uses = overriding(Calls, name)
    tool = Tool("book", cancel)

    async def scenario():
        async with MemoryCluster().connect() as connection, subclass.open(connection, [tool]) as calls:
            started = calls.start(Request(tool, b"", lambda call: asyncio.sleep(3, b"booked"), Identity("order")))
            await asyncio.sleep(1)
            calls.take_back_later(started)
            await asyncio.sleep(5)

    run(scenario())
    assert uses


@pytest.mark.parametrize("base", [Calls, Change, Fence, Operator])
def test_no_method_has_a_second_name_that_would_bypass_an_override(base):
    methods = [member for name, member in vars(base).items() if callable(member) and not name.startswith("_")]
    assert len(methods) == len(set(methods))
