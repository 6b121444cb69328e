"""A rollback of calls that are nested deeply: what it costs, and that an ancestor still sees what is left below it."""

from epochfence.agents import fenced
from tests.support.logs.shop import scene


def build_chain(add, shop, **options):
    async def undo_level(undo):
        shop.undone.append(undo.args["depth"])

    @fenced(undo=undo_level, timeout=600, **options)
    async def level(name: str, depth: int) -> None:
        await (level(name, depth - 1) if depth > 1 else add(name))

    return level


@scene
async def test_a_call_costs_as_many_events_at_a_depth_of_30_as_at_10(shop):
    add = shop.tool()
    level = build_chain(add, shop)
    fence = await shop.open(add, level)
    events_per_call = {}
    for depth in 10, 30:
        name = f"chain-{depth}"
        await shop.ask(fence, level, name, depth, conversation=name)
        shop.undone.clear()
        before = len(shop.cluster.decisions(ledgers=True))
        report = await fence.rollback(name)
        assert (report.not_undone, list(dict.fromkeys(shop.undone))) == ([], [name, *range(1, depth + 1)])
        events_per_call[depth] = (len(shop.cluster.decisions(ledgers=True)) - before) / (depth + 1)
    assert events_per_call[30] < 1.1 * events_per_call[10]


@scene
async def test_each_ancestor_reports_a_call_below_it_that_has_no_undo(shop):
    add = shop.tool(undo=None)
    level = build_chain(add, shop)
    fence = await shop.open(add, level)
    await shop.ask(fence, level, "a", 4)
    report = await fence.rollback("trip")
    assert (len(report.not_undone), report.undone, shop.changed) == (5, [], {"a": 1})
