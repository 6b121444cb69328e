"""A tool, its undo and an operator know a call by one UUID."""

from uuid import UUID

from epochfence.agents import Fence, fenced, this_call
from epochfence.audit.search import find_calls
from epochfence.clients import Compensator, MemoryJournal, Planner, ToolGateway
from epochfence.testing import MemoryCluster, run
from epochfence.wire.call_names import derive_call_uuid


def test_the_derivation_never_changes():
    assert derive_call_uuid("order/42@1042") == "42259544-bde5-5d86-b596-38faa7f17706"


def test_each_try_and_the_undo_have_the_uuid_by_which_the_audit_finds_the_call():
    cluster, sent, undone = MemoryCluster(), [], []

    async def refund(undo):
        undone.append((undo.uuid, undo.uuid_for("refund")))

    @fenced(undo=refund, in_doubt="finish", idempotent=True)
    async def pay(order: int) -> None:
        sent.append((this_call().uuid, this_call().uuid_for("refund")))
        if len(sent) == 1:
            raise ConnectionResetError

    async def scenario():
        async with Fence.open([pay], connection=cluster.connect(), tenant=None) as fence:
            for step in range(2):
                with fence.step("chat", step=step, tool_call_id="a"):
                    await pay(1)
            await fence.rollback("chat")

    run(scenario())
    first, retry, second = sent
    assert first == retry
    assert set(undone) == {first, second}
    assert len({*first, *second}) == 4
    assert all(str(UUID(key)) == key for key in first)
    assert [story.call_id for story in find_calls(cluster, second[0].upper()).summaries] == ["step/chat/1/a/0"]


def test_a_compensator_has_the_uuid_of_the_gateway():
    keys = []

    async def reserve(call):
        keys.append(call.uuid)
        raise ConnectionResetError

    async def release(call):
        keys.append(call.uuid)

    async def scenario():
        async with (
            MemoryCluster().connect() as connection,
            ToolGateway(connection, {"reserve": reserve}, journal=MemoryJournal()),
            Compensator(connection, {"reserve": release}, journal=MemoryJournal()),
            Planner(connection) as planner,
        ):
            await planner.call("reserve", "seat 12")

    run(scenario())
    of_tool, of_undo = keys
    assert of_tool == of_undo
