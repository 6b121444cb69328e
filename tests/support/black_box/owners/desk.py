"""A help desk's backend, and its tools. On a release that lacks an option, they do without it."""

import asyncio
import inspect
import math
import random
import re
from contextvars import ContextVar
from functools import partial

from epochfence import fenced_create, fenced_idempotent, fenced_overwrite, this_call
from tests.support.black_box.owners.plan import ALLOWED_USERS, SETTLE_S, SHAPES, TIMEOUT_S
from tests.support.replicas.machines import outside

USER = ContextVar("user")
FATES = ContextVar("fates")
SECRET = "the customer's address"
_UNDO_RACE_S = 0.3
_HANG_S = TIMEOUT_S + 2


class ForbiddenError(Exception):
    pass


def now_s():
    return asyncio.get_running_loop().time()


class Desk:
    def __init__(self, plan, note, fault):
        self._plan, self._note, self._fault = plan, note, fault
        self._chance = random.Random(f"desk {plan.seed}")
        self.page = {"text": "old", "tags": ["m"], "remark": ""}
        self.tickets = {}
        self.payments = {}
        """Both have the order for each UUID."""
        self.call_ids = {}
        """For each text that was sent, and each ticket's UUID."""
        self.edit_count = 0
        self.late_answer_s = -math.inf
        self._read_s = -_UNDO_RACE_S

    def edit(self):
        """Not between an undo's read and its write, which only a conditional write could tell."""
        if now_s() - self._read_s >= _UNDO_RACE_S:
            self.edit_count += 1
            self.page = self.page | {self._chance.choice(["text", "remark"]): f"edit-{self.edit_count}"}
            self._note(f"a person leaves {self.page}")

    def list_marks(self, kind, page=None):
        return set(re.findall(rf"{kind}-\d+", str(page or self.page)))

    async def _read_page(self):
        self._read_s = now_s()
        return self.page

    async def _restore_page(self, old):
        if erased := self.list_marks("edit") - self.list_marks("edit", old):
            self._fault("an undo erases an edit", str(erased))
        self._note(f"an undo restores {old}")
        self.page = old

    def _write_page(self, text):
        self.page = SHAPES[self._plan.shape](self.page, text)
        self._note(f"a write leaves {self.page}")

    async def _delete_ticket(self, uuid):
        self.tickets.pop(uuid, None)

    async def _deliver(self, fate, land):
        self._note(f"a request meets: {fate}")
        if fate in ("healthy", "answer lost", "hangs after its write"):
            land()
        if fate == "late request":
            outside(_land_after(self._chance.uniform(0.5, TIMEOUT_S + SETTLE_S - 1), land))
        if fate == "late answer":
            self.late_answer_s = now_s() + _HANG_S
        if fate.startswith("hangs") or fate == "late answer":
            await asyncio.sleep(_HANG_S)
        if fate == "late answer":
            land()
        elif fate != "healthy":
            raise ConnectionResetError

    def _require_access(self, order):
        if not self._plan.shares_results and USER.get() not in ALLOWED_USERS[order]:
            raise ForbiddenError("this is not your order")

    def declare_tools(self, machine):
        plan = self._plan

        async def send(land):
            await machine.request("write", partial(self._deliver, next(FATES.get(), "healthy"), land))

        async def read(args):
            return await machine.request("read", self._read_page)

        async def restore(undo):
            await machine.request("undo", partial(self._restore_page, undo.before))

        async def delete(undo):
            await machine.request("undo", partial(self._delete_ticket, undo.uuid))

        async def predict(undo):
            return SHAPES[plan.shape](undo.before, undo.args["text"])

        times = {"timeout": TIMEOUT_S, "settle": SETTLE_S}
        keyed = times | {"key": "order", "no_effect": ForbiddenError} | _if_known(share_result=plan.shares_results)
        after = _if_known(after=predict if plan.declares_after else None)

        @fenced_overwrite(resource=lambda args: "page", before=read, undo=restore, **times, **after)
        async def write(text: str) -> str:
            self.call_ids.setdefault(text, set()).add(this_call().call_id)
            await send(partial(self._write_page, text))
            return "written"

        @fenced_create(undo=delete, **keyed)
        async def open_ticket(order: int) -> str:
            self._require_access(order)
            self.call_ids[this_call().uuid] = {this_call().call_id}
            await send(partial(self.tickets.setdefault, this_call().uuid, order))
            return f"a ticket with {SECRET}"

        @fenced_idempotent(**keyed)
        async def pay(order: int) -> str:
            self._require_access(order)
            await send(partial(self.payments.setdefault, this_call().uuid, order))
            return f"a receipt with {SECRET}"

        return {"write": write, "open_ticket": open_ticket, "pay": pay}


def _if_known(**options):
    return {name: value for name, value in options.items() if name in inspect.signature(fenced_overwrite).parameters}


async def _land_after(delay_s, land):
    await asyncio.sleep(delay_s)
    land()
