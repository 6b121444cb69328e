"""What a keyring costs the agent's process in CPU. It uses a log in a file.

Two fences in this process take turns, with batches of concurrent calls by 20 tenants: one without a keyring, and one
with. It prints a table, and exits with 1 if small bodies cost over 15% more.

    python -m bench.calls.encryption [--rounds 15]
"""

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from itertools import count

from bench.harness.report import positive
from epochfence.agents import Fence, fenced_create
from epochfence.settings import load_settings, without_keyring

_MAX_RATIO = 1.15
_SMALL_BYTES, _LARGE_BYTES = 200, 20_000
_TENANTS = 20
_CALLS_PER_TENANT = 5

customer = ContextVar[str]("customer")
Book = Callable[[str], Awaitable[str]]
_numbers = count()


def declare_book() -> Book:
    @fenced_create(undo=lambda undo: None)
    async def book(text: str) -> str:
        return text

    return book


async def measure_batch(fence: Fence, book: Book, size: int) -> float:
    """Return the CPU milliseconds of a call."""

    async def work(tenant: str) -> None:
        customer.set(tenant)
        chat = f"{tenant}/{next(_numbers)}"
        for step in range(_CALLS_PER_TENANT):
            with fence.step(chat, step=step, tool_call_id="a"):
                await book(str(next(_numbers)).ljust(size, "x"))

    started_s = time.process_time()
    await asyncio.gather(*(work(f"customer {number}") for number in range(_TENANTS)))
    return (time.process_time() - started_s) * 1000 / (_TENANTS * _CALLS_PER_TENANT)


async def measure(folder: str, rounds: int) -> bool:
    plain_book, encrypted_book = declare_book(), declare_book()
    plain_settings = without_keyring(load_settings(log=f"file:{folder}/plain"))
    encrypted_settings = load_settings(log=f"file:{folder}/encrypted", keyring=f"{folder}/keyring")
    ratios = {}
    print("| arguments and answer, each | CPU without a keyring, ms | with one, ms | ratio |\n|---|---|---|---|")
    async with (
        Fence.open([plain_book], connection=plain_settings, tenant=customer.get) as plain,
        Fence.open([encrypted_book], connection=encrypted_settings, tenant=customer.get) as encrypted,
    ):
        for size in (_SMALL_BYTES, _LARGE_BYTES):
            pairs = [
                (await measure_batch(plain, plain_book, size), await measure_batch(encrypted, encrypted_book, size))
                for _ in range(rounds + 1)
            ][1:]  # the first round makes the keys
            plain_ms, encrypted_ms = map(statistics.median, zip(*pairs, strict=True))
            ratios[size] = statistics.median(with_keyring / without for without, with_keyring in pairs)
            print(f"| {size:,} bytes | {plain_ms:.2f} | {encrypted_ms:.2f} | {ratios[size]:.2f} |", flush=True)
    return ratios[_SMALL_BYTES] <= _MAX_RATIO


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=positive, default=15)
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-", ignore_cleanup_errors=True) as folder:
        is_within_limit = asyncio.run(measure(folder, parser.parse_args().rounds))
    raise SystemExit(0 if is_within_limit else 1)


if __name__ == "__main__":
    main()
