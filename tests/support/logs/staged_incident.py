"""A shop's incident, made by real clients over any connection: a call in each state, and a stranger's text."""

from epochfence.clients import NotCompensated, Planner, Terms
from epochfence.clients.call_ids import for_business_key, for_step
from epochfence.clients.operator import Operator
from epochfence.wire.call_names import to_undo_id
from tests.support.contract.compensator import compensator
from tests.support.contract.planner import LONG_MS
from tests.support.processes.pages import EVIL

CONVERSATION = "thread 7/a"
RESERVE, CHARGE, MAIL = (for_step(CONVERSATION, step, "call") for step in range(3))
INNER = for_step(RESERVE, "reserve", "inside")
KEYED = for_business_key("invoice", "4711")
TAKEN_BACK, STUCK_UNDO = "taken back", "x" * 255
EVIL_ID = EVIL[:80]


async def undo(run):
    if run.tool == "shop/mail":
        raise NotCompensated("no undo")
    if run.tool != "shop/reserve":
        raise RuntimeError("503: account suspended" if run.tool == "shop/charge" else EVIL)


class Shop:
    def __init__(self, planner, max_epochs=2):
        self.planner, self.max_epochs = planner, max_epochs

    async def open(self, tool, call_id, order, timeout_ms=LONG_MS, **labels):
        terms = Terms(max_epochs=self.max_epochs)
        return await self.planner.open(
            tool, {"order": order}, call_id=call_id, timeout_ms=timeout_ms, terms=terms, labels=labels
        )

    async def done(self, tool, call_id, order, answer="ok", **labels):
        await self.planner.complete(await self.open(tool, call_id, order, **labels), {"returned": answer})

    async def given_up(self, tool, call_id, order, late=None, **labels):
        permit = await self.open(tool, call_id, order, **labels)
        await self.planner.timeout(permit)
        await self.planner.settled(call_id, LONG_MS)
        if late is not None:
            await self.planner.complete(permit, {"returned": late})


async def give_up_a_charge(connection, call_id, max_epochs=2):
    async with Planner(connection) as planner, compensator(connection, "shop/charge", undo):
        await Shop(planner, max_epochs).given_up("shop/charge", call_id, 1, conversation="later")


async def stage(connection):
    async with Planner(connection) as planner, compensator(connection, "shop/reserve", undo) as undoing:
        for tool in ("shop/charge", "shop/mail", EVIL):
            undoing.register(tool, undo)
        shop = Shop(planner)
        await shop.done("shop/reserve", RESERVE, 4711, {"seat": "Zoë's 12"})
        await shop.done("shop/reserve", INNER, 1)
        await shop.given_up("shop/charge", CHARGE, 4711, late={"charge": "ch_1"})
        await shop.done("shop/invoice", KEYED, 2, conversation=CONVERSATION)
        await shop.given_up("shop/mail", MAIL, 3)
        await shop.done("shop/reserve", for_step(f"{CONVERSATION}b", 0, "call"), 14711)
        await shop.given_up("shop/reserve", "silent", 5)
        await shop.given_up("shop/mail", "delivered", 6)
        async for _ in Operator(connection, "ada").keep("delivered", EVIL):
            pass
        await planner.fail(await shop.open("shop/charge", "declined", 7), "card declined")
        await shop.open("shop/reserve", "slow", 8, timeout_ms=60 * LONG_MS)  # never overdue during a test
        for tool, call_id in (("shop/reserve", TAKEN_BACK), ("shop/charge", STUCK_UNDO)):
            await shop.done(tool, call_id, 9)
            await shop.given_up(tool, to_undo_id(call_id), 9, undoes=call_id)
        await shop.given_up(EVIL, EVIL_ID, EVIL, late=EVIL, conversation=EVIL_ID, **{EVIL[:40]: EVIL_ID})


STATES = {
    "running": 1,
    "done": 4,
    "failed": 1,
    "undone": 2,
    "kept": 1,
    "needs a person": 4,
}
NEEDING_A_PERSON = {CHARGE, MAIL, STUCK_UNDO, EVIL_ID}
