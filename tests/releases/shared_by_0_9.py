"""Under release 0.9.0, two customers pay their invoice 7, and one repeats a payment. Prints what each was told."""

import sys
from contextvars import ContextVar

from epochfence.agents import Fence, fenced_idempotent

customer = ContextVar("customer")


@fenced_idempotent(key="invoice")
def pay(invoice: int) -> str:
    return f"{customer.get()} paid {invoice}"


REQUESTS = [("acme", "chat-1", 7), ("birch", "chat-4", 7), ("birch", "chat-5", 8), ("birch", "chat-5", 8)]

with Fence.start([pay], connection=sys.argv[1]) as fence:
    for step, (name, chat, invoice) in enumerate(REQUESTS):
        customer.set(name)
        with fence.step(f"{name}/{chat}", step=step, tool_call_id="a"):
            print(f"{name}: {pay(invoice)}")
