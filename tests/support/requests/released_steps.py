"""Makes keyed calls and the calls of steps on any release since 0.2.0, and prints a line for each tool that runs."""

import asyncio
import sys
from decimal import Decimal

from pydantic import BaseModel, Field, SecretStr

from epochfence.agents import Fence, fenced

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants


class Order(BaseModel):
    amount: Decimal


class SecretOrder(Order):
    card: SecretStr


class ExcludingOrder(Order):
    pin: str = Field(default="", exclude=True)


AnyOrder = Order | SecretOrder | ExcludingOrder | SecretStr | str
ORDERS = [
    "tea",
    SecretStr("7391"),
    Order(amount=1),
    SecretOrder(amount=1, card="42"),
    ExcludingOrder(amount=1, pin="7"),
]


@fenced(undo=None, key=None, timeout=60)
async def pay(table: int, order: AnyOrder) -> None:
    print("paid", table)


@fenced(undo=None, timeout=60, key=lambda args: args["table"])
async def pay_once(table: int, order: AnyOrder) -> None:
    print("paid once", table)


async def main(log):
    async with Fence.open([pay, pay_once], connection=log, **ONE_CUSTOMER) as fence:
        for table, order in enumerate(ORDERS):
            with fence.step("chat", step=table, tool_call_id="a"):
                await pay(table, order)
                await pay_once(table, order)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
