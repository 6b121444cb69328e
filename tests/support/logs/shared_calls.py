"""Calls that several conversations share, for the tests of their rollbacks."""

from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback.operator_rollback import OperatorRollback


def by_row(args):
    return args["row"]


async def previewed(shop, call_id=None):
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    asked = OperatorRollback(CallLog(connection, "operator", 30_000))
    await (asked.select_conversation("trip", None, None) if call_id is None else asked.select_call(call_id))
    return asked, await asked.preview()


async def book(fence, add, block, name="trip", then=lambda: None):
    """A block is a list of rows and of nested blocks."""
    async with fence.transaction(name):
        for number, part in enumerate(block):
            await (add(part) if isinstance(part, str) else book(fence, add, part, f"part {number}"))
        then()


def give_up():
    raise LookupError
