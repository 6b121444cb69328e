"""An operator closes an outer call with `--no-effect`. A retry must not get the old results of its inner calls."""

import asyncio
from contextlib import suppress
from contextvars import Context

import pytest

from epochfence.agents import fenced, fenced_create, fenced_irreversible, this_call
from epochfence.cli._resolve_many import build_resolver
from epochfence.clients.operator import Operator
from epochfence.operations.resolving import ResolveAction
from tests.support.logs.shop import scene


class Bank:
    def __init__(self):
        self.entries = {}

        async def refund(undo):
            self.entries.pop(undo.uuid, None)

        @fenced_create(key="order", undo=refund)
        async def charge(order: int) -> None:
            self.entries[this_call().uuid] = "charge"

        @fenced_irreversible(key="order", share_result=True)
        async def wire(order: int) -> None:
            self.entries[this_call().uuid] = "wire"

        self.charge, self.wire = charge, wire

    async def pay(self):
        await self.charge(7)
        await self.wire(7)

    @property
    def held(self):
        return sorted(self.entries.values())


async def resolve_all(shop, action):
    await asyncio.sleep(600)
    async with shop.cluster.connect() as connection:
        calls = await Operator(connection, "reader").standing()
        assert calls
        result = await build_resolver(connection, action, "", lambda _: None).resolve_all(calls)
        await asyncio.sleep(600)
        return result, await Operator(connection, "reader").standing()


@pytest.mark.parametrize("action", [ResolveAction.NO_EFFECT, ResolveAction.KEEP])
@scene
async def test_a_retried_transaction_has_each_effect_once(shop, action):
    bank, alerts = Bank(), []
    fence = await shop.open(bank.charge, bank.wire, on_attention=alerts.append)
    with suppress(RuntimeError):
        async with fence.transaction("order 7"):
            await bank.pay()
            raise RuntimeError
    assert bank.held == ["wire"]
    if action is ResolveAction.NO_EFFECT:
        bank.entries.clear()

    result, standing = await resolve_all(shop, action)
    assert (result.closed, standing, len(alerts)) == (1, [], 1)
    for _ in range(2):
        await shop.ask(fence, bank.charge, 7)
        await shop.ask(fence, bank.wire, 7)
    assert bank.held == ["charge", "wire"]


@pytest.mark.parametrize("other_commits", [True, False])
@scene
async def test_an_inner_call_stays_for_a_transaction_that_relies_on_it(shop, other_commits):
    bank = Bank()
    fence = await shop.open(bank.charge, bank.wire)

    async def share():
        with suppress(RuntimeError):
            async with fence.transaction("other"):
                await bank.wire(7)
                if not other_commits:
                    raise RuntimeError

    with suppress(RuntimeError):
        async with fence.transaction("first"):
            await bank.wire(7)
            await asyncio.create_task(share(), context=Context())
            raise RuntimeError
    if not other_commits:
        bank.entries.clear()
    await resolve_all(shop, ResolveAction.NO_EFFECT)
    await shop.ask(fence, bank.wire, 7)
    assert bank.held == ["wire"]


async def nothing(undo): ...


@scene
async def test_it_reaches_the_inner_calls_of_a_rolled_back_tool_at_any_depth(shop):
    bank = Bank()

    @fenced_irreversible(key="order")
    async def settle(order: int) -> None:
        await bank.wire(order)

    @fenced(undo=nothing)
    async def check_out() -> None:
        await settle(7)

    fence = await shop.open(bank.wire, settle, check_out)
    await shop.ask(fence, check_out)
    assert (await fence.rollback("trip")).not_undone
    bank.entries.clear()
    await resolve_all(shop, ResolveAction.NO_EFFECT)
    await shop.ask(fence, check_out)
    assert bank.held == ["wire"]


@scene
async def test_it_is_refused_while_an_inner_undo_has_not_run(shop):
    bank = Bank()

    @fenced(undo=nothing)
    async def check_out() -> None:
        await bank.charge(7)
        await crash()

    fence, crash = await shop.mortal(bank.charge, check_out)
    request = asyncio.create_task(shop.ask(fence, check_out))
    await asyncio.sleep(3600)
    request.cancel()

    result, standing = await resolve_all(shop, ResolveAction.NO_EFFECT)
    assert (bank.held, len(standing)) == (["charge"], 1)
    assert "its inner call 'key/charge/7' has not run. Resolve it without --no-effect" in result.errors[0]
