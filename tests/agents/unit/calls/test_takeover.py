"""A repetition starts an `idempotent` undo tool again only under the lease of its tries."""

import asyncio

import pytest

from epochfence.agents import NotDone, this_call
from tests.support.logs.shop import scene
from tests.support.tool_defaults import fenced_with_defaults


class KeyInUseError(Exception):
    pass


class Payments:
    """Each start of the tool runs the next of `tries`, which gets a function that makes the payment."""

    def __init__(self, *tries, **options):
        self.paid, self.starts, self.undos = set(), [], 0

        async def refund(undo):
            self.undos += 1
            self.paid.discard(undo.key)

        @fenced_with_defaults(
            undo=refund, idempotent=True, key=lambda args: args["order"], no_effect=KeyInUseError, **options
        )
        async def pay(order: int) -> str:
            key = this_call().idempotency_key
            self.starts.append(asyncio.get_running_loop().time())
            await tries[len(self.starts) - 1](lambda: self.paid.add(key))
            return "paid"

        self.pay = pay


def takes(seconds, *, lands_after=0, raises=None):
    async def one_try(land):
        if lands_after is not None:
            asyncio.get_running_loop().call_later(lands_after, land)
        await asyncio.sleep(seconds)
        if raises:
            raise raises

    return one_try


async def dies_in_first_try(shop, payments, after_s):
    fence, crash = await shop.mortal(payments.pay)
    caller = asyncio.create_task(shop.ask(fence, payments.pay, 7))
    await asyncio.sleep(after_s)
    crash()
    caller.cancel()
    await asyncio.gather(caller, return_exceptions=True)


@scene
async def test_a_double_click_waits_for_the_live_try(shop):
    payments = Payments(takes(25))
    fences = [await shop.open(payments.pay) for _ in range(2)]
    assert await asyncio.gather(*(shop.ask(fence, payments.pay, 7) for fence in fences)) == ["paid"] * 2
    assert (len(payments.starts), payments.undos) == (1, 0)


@pytest.mark.parametrize("timeout", [1, 30])
@scene
async def test_one_of_several_repetitions_replaces_a_dead_try(shop, timeout):
    payments = Payments(takes(999), takes(timeout * 0.95), timeout=timeout)
    await dies_in_first_try(shop, payments, 0.1)
    fences = [await shop.open(payments.pay) for _ in range(2)]
    assert await asyncio.gather(*(shop.ask(fence, payments.pay, 7) for fence in fences)) == ["paid"] * 2
    assert (len(payments.starts), payments.undos) == (2, 0)
    assert payments.starts[1] < min(timeout / 2, 5)


@scene
async def test_settle_counts_from_the_newest_request(shop):
    payments = Payments(takes(999, lands_after=None), takes(1, lands_after=39, raises=ConnectionError))
    await dies_in_first_try(shop, payments, 20)
    assert isinstance(await shop.ask(await shop.open(payments.pay), payments.pay, 7), NotDone)
    await asyncio.sleep(120)
    assert (len(payments.starts), payments.paid) == (2, set())


@scene
async def test_a_rollback_waits_for_the_request_of_the_dead_try(shop):
    payments = Payments(takes(999, lands_after=39), takes(1))
    await dies_in_first_try(shop, payments, 1)
    fence = await shop.open(payments.pay)
    assert await shop.ask(fence, payments.pay, 7) == "paid"
    await fence.rollback("trip")
    await asyncio.sleep(120)
    assert payments.paid == set()


@scene
async def test_a_refused_second_try_says_nothing_about_the_first(shop):
    payments = Payments(takes(999, lands_after=20), takes(0, lands_after=None, raises=KeyInUseError), takes(1))
    await dies_in_first_try(shop, payments, 1)
    error = await shop.ask(await shop.open(payments.pay), payments.pay, 7)
    assert not error.is_without_effect
    await asyncio.sleep(120)
    assert (len(payments.starts), payments.paid) == (2, set())


@scene
async def test_a_late_refusal_of_the_only_try_cancels_the_last_undo(shop):
    payments = Payments(takes(32, lands_after=None, raises=KeyInUseError))
    fence, _ = [await shop.open(payments.pay) for _ in range(2)]
    await shop.ask(fence, payments.pay, 7)
    await asyncio.sleep(120)
    assert payments.undos == 1


@scene
async def test_the_caller_that_took_over_holds_the_call(shop):
    payments = Payments(takes(999), takes(1))
    await dies_in_first_try(shop, payments, 1)
    fence = await shop.open(payments.pay)
    async with fence.transaction("autumn"):
        await payments.pay(7)
    await fence.rollback("trip")
    assert payments.paid
    await fence.rollback("autumn")
    assert not payments.paid


@scene
async def test_a_long_try_keeps_its_lease_with_few_entries(shop):
    payments = Payments(takes(900), timeout=1_000)
    fences = [await shop.open(payments.pay) for _ in range(2)]
    assert await asyncio.gather(*(shop.ask(fence, payments.pay, 7) for fence in fences)) == ["paid"] * 2
    assert len(payments.starts) == 1
    assert len(shop.cluster.decisions(ledgers=True)) < 300


@scene
async def test_no_try_begins_when_the_backend_may_have_forgotten_the_key(shop):
    payments = Payments(takes(999), takes(1), timeout=24 * 3_600 + 60)
    await dies_in_first_try(shop, payments, 1)
    await asyncio.sleep(24 * 3_600)
    assert await shop.ask(await shop.open(payments.pay), payments.pay, 7) == "paid"
    assert payments.undos  # the key has run anew, after the undo of its first run
