"""What tenants cost, and whether one of them can starve the others. It uses a log in a file.

Two fences in this process take turns call by call: one with `tenant=None`, and one with many tenants. It prints one
line of JSON for each measurement, and exits with 1 if a ratio or the memory is over its limit.

    python -m bench.calls.tenants [--tenants 10000]
"""

import argparse
import asyncio
import gc
import json
import logging
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from functools import partial

from bench.harness.report import positive
from epochfence.agents import Fence, NotDone, fenced, fenced_idempotent, this_call

_MAX_RATIO = 1.1
_MAX_BLOCKS_PER_IDLE_TENANT = 0.5
_HANGING_CALLS = 300  # more than a tool has threads
_PATIENCE_S = 5.0

customer = ContextVar[str]("customer")
Pay = Callable[[int], Awaitable[str]]


def declare_pay() -> Pay:
    @fenced_idempotent(key="order")
    async def pay(order: int) -> str:
        return "paid"

    return pay


async def time_call(fence: Fence, pay: Pay, order: int, conversation: str | None) -> float:
    started_s = time.perf_counter()
    with nullcontext() if conversation is None else fence.step(conversation, step=order, tool_call_id="a"):
        await pay(order)
    return time.perf_counter() - started_s


async def measure_calls(folder: str, tenant_count: int) -> bool:
    """Each tenant makes one call of each kind. The last one then finds its conversation's owner in the cache."""
    is_within_limits = True
    plain_pay, tenants_pay = declare_pay(), declare_pay()
    async with (
        Fence.open([plain_pay], connection=f"file:{folder}/plain", tenant=None) as plain,
        Fence.open([tenants_pay], connection=f"file:{folder}/tenants", tenant=customer.get) as tenants,
    ):
        kinds = {"without a conversation": False, "first of a conversation": True, "later in a conversation": True}
        for round_number, (kind, has_conversation) in enumerate(kinds.items()):
            plain_s, tenants_s = [], []
            for number in range(tenant_count):
                customer.set(f"customer {number}")
                order = round_number * tenant_count + number
                conversation = f"chat {number}" if has_conversation else None
                plain_s.append(await time_call(plain, plain_pay, order, conversation))
                tenants_s.append(await time_call(tenants, tenants_pay, order, conversation))
            ratio = statistics.median(tenants_s) / statistics.median(plain_s)
            plain_ms = round(statistics.median(plain_s) * 1000, 2)
            print(json.dumps({"call": kind, "tenant=None, ms": plain_ms, "ratio": round(ratio, 3)}), flush=True)
            is_within_limits &= ratio <= _MAX_RATIO
        # The caches are full by now, so further tenants must leave nothing behind.
        blocks = count_blocks()
        for number in range(tenant_count, 2 * tenant_count):
            customer.set(f"customer {number}")
            await time_call(tenants, tenants_pay, number, f"chat {number}")
        per_tenant = (count_blocks() - blocks) / tenant_count
        print(json.dumps({"memory blocks for each further tenant": round(per_tenant, 2)}), flush=True)
    return is_within_limits and per_tenant <= _MAX_BLOCKS_PER_IDLE_TENANT


def count_blocks() -> int:
    gc.collect()
    return sys.getallocatedblocks()


async def measure_starvation(folder: str, *, has_tenants: bool, hangs_in: str) -> float | None:
    """Return the seconds of Birch's call and rollback while Acme's tools or undos hang. None if it is starved."""
    backend_is_back = threading.Event()
    seats_in_backend = set[int]()

    def reach_backend(place: str, seat: int) -> None:
        if place == hangs_in and seat >= 0:
            seats_in_backend.add(seat)
            backend_is_back.wait()

    @fenced(undo=lambda undo: reach_backend("undo", undo.args["seat"]), shared=False, timeout=600)
    def book(seat: int) -> str:
        reach_backend("tool", seat)
        return this_call().uuid

    def book_and_regret(fence: Fence, tenant: str, seat: int) -> None:
        customer.set(tenant)
        with suppress(NotDone), fence.step(f"chat {seat}", step=1, tool_call_id="a"):
            book(seat)
            fence.rollback_blocking(f"chat {seat}")

    log = f"file:{folder}/{hangs_in}-{has_tenants}"
    async with Fence.open([book], connection=log, tenant=customer.get if has_tenants else None) as fence:
        threads = [threading.Thread(target=partial(book_and_regret, fence, "acme", n)) for n in range(_HANGING_CALLS)]
        for thread in threads:
            thread.start()
        await wait_until_steady(lambda: len(seats_in_backend))
        started_s = time.perf_counter()
        birch = asyncio.ensure_future(asyncio.to_thread(book_and_regret, fence, "birch", -1))
        has_ended, _ = await asyncio.wait([birch], timeout=_PATIENCE_S)
        seconds = time.perf_counter() - started_s
        backend_is_back.set()
        await birch
        for thread in threads:
            await asyncio.to_thread(thread.join)
    return round(seconds, 3) if has_ended else None


async def wait_until_steady(count: Callable[[], int]) -> None:
    previous = 0
    while not previous or count() != previous:
        previous = count()
        await asyncio.sleep(2)


async def measure(tenant_count: int) -> bool:
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-", ignore_cleanup_errors=True) as folder:
        is_within_limits = await measure_calls(folder, tenant_count)
        for hangs_in in ("tool", "undo"):
            plain_s = await measure_starvation(folder, has_tenants=False, hangs_in=hangs_in)
            tenants_s = await measure_starvation(folder, has_tenants=True, hangs_in=hangs_in)
            print(json.dumps({"hangs in": hangs_in, "tenant=None, s": plain_s, "tenants, s": tenants_s}), flush=True)
            is_within_limits &= tenants_s is not None
    return is_within_limits


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tenants", type=positive, default=10_000)
    logging.disable(logging.WARNING)
    raise SystemExit(0 if asyncio.run(measure(parser.parse_args().tenants)) else 1)


if __name__ == "__main__":
    main()
