"""An agent that pays one order after another until it is killed. Its bank is a file, which outlives the cluster.

python -m tests.support.programs.paying_agent BANK BOOTSTRAP PREFIX
"""

import asyncio
import sys
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.clients import Compensator, MemoryJournal, ToolGateway, connect
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms

SLOW_ORDERS = ("slow-1", "slow-2", "slow-3")


class Bank:
    """The answer to the order `doubtful` is lost, so it must be refunded. Slow payments wait for a release."""

    def __init__(self, path, *, can_refund):
        self._path = path
        path.touch()

        def refund(undo):
            if not can_refund:
                self.note("failed refund", undo.args["order"], undo.uuid)
                raise ConnectionError("down")
            self.note("refund", undo.args["order"], undo.uuid)

        @fenced(undo=refund, key="order", share_result=True, timeout=15, settle=0)
        async def pay(order: str) -> str:
            self.note("payment", order, this_call().uuid)
            if order == "doubtful":
                raise TimeoutError("the answer is lost")
            return f"receipt of {order}"

        @fenced(undo=refund, key="order", share_result=True, timeout=900, settle=0)
        async def pay_slowly(order: str) -> str:
            self.note("payment", order, this_call().uuid)
            while not self.read("release"):
                await asyncio.sleep(0.1)
            return f"receipt of {order}"

        self.tools = self.pay, self.pay_slowly = pay, pay_slowly

    @asynccontextmanager
    async def serve_mails(self, connection):
        async def send(run):
            self.note("mail", run.call_id, run.uuid)

        async def recall(run):
            self.note("recall", run.call_id, run.uuid)

        async with (
            Compensator(connection, {"mail": recall}, journal=MemoryJournal(), settle_ms=None),
            ToolGateway(connection, {"mail": send}, journal=MemoryJournal()),
        ):
            yield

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

    async def pay_slowly(order):
        await bank.pay_slowly(order)
        bank.note("answer", order, wall_clock_ms())

    async with (
        connect(load_settings(bootstrap_servers=bootstrap, topic_prefix=prefix)) as connection,
        bank.serve_mails(connection),
        Fence.open(bank.tools, connection=connection, name=None, tenant=None),
    ):
        customers = *map(pay_slowly, SLOW_ORDERS), *(serve_a_customer() for _ in range(4))
        await asyncio.gather(bank.pay("doubtful"), *customers, return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
