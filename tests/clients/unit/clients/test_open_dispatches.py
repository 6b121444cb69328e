"""The memory budget for the bodies of open dispatches."""

from epochfence.clients import Decisions, Planner
from epochfence.clients.open_dispatches import OpenDispatches
from tests.support.logs.shop import scene


@scene
async def test_a_dispatch_that_ends_before_its_handler_starts_frees_its_bytes_once(shop):
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    planner = Planner(connection, "agent")
    for _ in range(3):
        await planner.open("ship", b"x" * 1_000)
    first, *later = [committed async for committed in Decisions(connection).read(follow=False)]
    dispatches = OpenDispatches(lambda dispatch: True, max_cached_bytes=1_500)
    dispatches.apply(first)
    (ended,) = dispatches
    dispatches.discard(ended.call_id, ended.token)
    assert dispatches.pop_cached_dispatch(ended) == first.decision.dispatch
    for committed in later:
        dispatches.apply(committed)
    assert [entry.dispatch is not None for entry in dispatches] == [True, False]
