"""An agent that pays one order after another until it is killed. Its bank is a file, which outlives the cluster.

python -m tests.support.programs.paying_agent BANK BOOTSTRAP PREFIX
"""

import asyncio
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms


class Bank:
    """The answer to the order `doubtful` is lost, so it must be refunded."""

    def __init__(self, path, *, can_refund):
        self._path = path
        path.touch()

        def refund(undo):
            if not can_refund:
                raise ConnectionError("down")
            self.note("refund", undo.args["order"], undo.uuid)

        # The repetition of a call that ran at the point waits for this timeout.
        @fenced(undo=refund, key="order", timeout=15, settle=0)
        async def pay(order: str) -> str:
            self.note("payment", order, this_call().uuid)
            if order == "doubtful":
                raise TimeoutError("the answer is lost")
            return f"receipt of {order}"

        self.pay = pay

    def note(self, kind, order, detail):
        with self._path.open("a") as file:
            file.write(f"{kind} {order} {detail}\n")

    def read(self, kind):
        """Pairs of an order and its UUID, or the time of its answer."""
        lines = self._path.read_text().split("\n")[:-1]
        return [tuple(line.split()[1:]) for line in lines if line.startswith(kind)]


async def main(path, bootstrap, prefix):
    bank, orders = Bank(Path(path), can_refund=False), count()

    async def serve_a_customer():
        while True:
            order = f"order-{next(orders)}"
            with suppress(NotDone):  # on a busy machine
                await bank.pay(order)
                bank.note("answer", order, wall_clock_ms())

    async with Fence.open(
        [bank.pay], connection=load_settings(bootstrap_servers=bootstrap, topic_prefix=prefix), name=None
    ):
        await asyncio.gather(bank.pay("doubtful"), *(serve_a_customer() for _ in range(4)), return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
