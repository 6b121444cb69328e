"""The backend, whose requests fail as the seed says, and the guide's four tools for it."""

import asyncio
import random
from collections import defaultdict
from typing import NamedTuple

from epochfence import fenced_create, fenced_idempotent, fenced_irreversible, fenced_overwrite, this_call

_FAILURES = ["refused", "request lost", "answer lost", "lands late", "answer late", "error returned"]


class RefusedError(Exception):
    """The backend has done nothing."""


class Effect(NamedTuple):
    tool: str
    arguments: dict
    uuid: str
    call_id: str
    sent_s: float


class Shop:
    """`effects` has the payments, mails and tickets that stand, and every write of a page. Answers have `mark`."""

    def __init__(self, plan, note, mark=""):
        self._mark = mark
        self._chance = random.Random(f"shop {plan.seed}")
        self._fault_rate = plan.fault_rate
        self._note = note
        self.effects = []
        self.pages = defaultdict(lambda: mark)
        self.overwritten_edits = []
        """A person's texts that an undo has replaced."""

    def edit_as_person(self, page, text):
        self._note(f"a person writes {text!r}")
        self.pages[page] = text

    async def request(self, tool, **arguments):
        call, loop = this_call(), asyncio.get_running_loop()
        effect = Effect(tool, arguments, call.uuid, call.call_id, loop.time())
        fate = self._chance.choice(_FAILURES) if self._chance.random() < self._fault_rate else "healthy"
        self._note(f"{tool}{arguments} of {call.call_id}: {fate}")
        await asyncio.sleep(0.1)
        if fate == "refused":
            raise RefusedError(self._mark)
        if fate == "lands late":
            loop.call_later(self._chance.uniform(1, 35), self._apply, effect)
        elif fate != "request lost":
            self._apply(effect)
        await asyncio.sleep(33 if fate == "answer late" else 0.1)
        if fate == "error returned":
            return {"error": f"bad gateway {self._mark}"}
        if fate not in ("healthy", "answer late"):
            raise ConnectionResetError(self._mark)
        return {"done": arguments, "for": self._mark}

    def _apply(self, effect):
        if effect.tool in ("pay", "redeem") and any(earlier.uuid == effect.uuid for earlier in self.effects):
            return  # its idempotency key
        self.effects.append(effect)
        if effect.tool == "write_page":
            self.pages[effect.arguments["name"]] = effect.arguments["text"]

    async def _reach(self):
        await asyncio.sleep(0.1)
        if self._chance.random() < self._fault_rate / 4:
            raise ConnectionResetError

    async def delete_ticket(self, uuid):
        await self._reach()
        self._note(f"the undo deletes {uuid}")
        self.effects = [effect for effect in self.effects if effect.uuid != uuid]

    async def restore_page(self, page, text):
        await self._reach()
        self._note(f"the undo replaces {self.pages[page]!r} by {text!r}")
        if self.pages[page].startswith("edit") and self.pages[page] != text:
            self.overwritten_edits.append(self.pages[page])
        self.pages[page] = text


def declare_tools(shop_of):
    """Return one replica's tools, by name. `shop_of` gets a tenant."""

    @fenced_idempotent(key="invoice", no_effect=RefusedError)
    async def pay(invoice: int, cents: int) -> dict:
        return await shop_of(this_call().tenant).request("pay", invoice=invoice, cents=cents)

    async def delete_ticket(undo):
        await shop_of(undo.tenant).delete_ticket(undo.uuid)

    @fenced_create(undo=delete_ticket, no_effect=RefusedError)
    async def open_ticket(title: str) -> dict:
        return await shop_of(this_call().tenant).request("open_ticket", title=title)

    async def read_page(args):
        return shop_of(this_call().tenant).pages[args["name"]]

    async def restore_page(undo):
        await shop_of(undo.tenant).restore_page(undo.args["name"], undo.before)

    @fenced_overwrite(
        resource=lambda args: args["name"], before=read_page, undo=restore_page, no_effect=RefusedError, shared=False
    )
    async def write_page(name: str, text: str) -> dict:
        return await shop_of(this_call().tenant).request("write_page", name=name, text=text)

    @fenced_irreversible(key=("order", "number"), no_effect=RefusedError)
    async def send_receipt(order: int, number: int, text: str) -> dict:
        return await shop_of(this_call().tenant).request("send_receipt", order=order, number=number, text=text)

    return {tool.__name__: tool for tool in (pay, open_ticket, write_page, send_receipt)}
