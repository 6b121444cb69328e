"""An agent without tenants and one with them would lock the same record under different names."""

import asyncio

import pytest

from epochfence import Fence
from epochfence.errors import UsageError
from tests.support.logs.shop import scene


def open_agent(shop, name, *, has_tenants, shared=False):
    tenant = (lambda: "acme") if has_tenants else None
    return Fence.open([shop.tool(shared=shared)], connection=shop.cluster.connect(), name=name, tenant=tenant)


async def start_once(shop, name, **options):
    async with open_agent(shop, name, **options):
        pass


@pytest.mark.parametrize("has_tenants", [False, True])
@scene
async def test_the_later_agent_is_refused_until_the_other_is_retired(shop, has_tenants):
    await start_once(shop, "first", has_tenants=not has_tenants)
    with pytest.raises(UsageError, match=r"the agent 'first'.*tenant=FUNCTION.*shared=True"):
        await start_once(shop, "second", has_tenants=has_tenants)

    await asyncio.sleep(8 * 24 * 3600)
    await start_once(shop, "second", has_tenants=has_tenants)


@pytest.mark.parametrize("remedy", [{"has_tenants": True}, {"has_tenants": False, "shared": True}])
@scene
async def test_each_remedy_works_at_once(shop, remedy):
    await start_once(shop, "office", has_tenants=False)
    await start_once(shop, "office", **remedy)
    await start_once(shop, "shop", has_tenants=True)


@scene
async def test_two_agents_can_add_tenants_together(shop):
    for name in ("shop", "office"):
        await start_once(shop, name, has_tenants=False)
    with pytest.raises(UsageError):
        await start_once(shop, "shop", has_tenants=True)

    for name in ("office", "shop"):
        await start_once(shop, name, has_tenants=True)


@scene
async def test_an_agent_that_takes_locks_keeps_its_statement(shop):
    add = shop.tool()
    fence = await shop.open(add, name="office")
    await shop.pass_hours(6 * 24)
    await shop.ask(fence, add, "a")
    await shop.pass_hours(2 * 24)

    with pytest.raises(UsageError, match="the agent 'office'"):
        await start_once(shop, "shop", has_tenants=True)
