"""Takes the steps of a plan, and judges them by the backend and by what the users were told."""

import asyncio
import math
from collections import Counter
from contextlib import nullcontext, suppress
from functools import partial
from types import SimpleNamespace

from epochfence.agents import Fence, KeyConflictError, NotDone
from epochfence.calls import UnknownConversationError
from epochfence.clients.attention import with_all_clear
from epochfence.testing import MemoryCluster
from tests.support.black_box.fleet import FleetScenario, run_scenario
from tests.support.black_box.owners.desk import FATES, SECRET, USER, Desk, ForbiddenError, now_s
from tests.support.black_box.owners.plan import ALLOWED_USERS, PLAIN_SHAPES, Plan
from tests.support.replicas.machines import outside

_PATIENCE_S = 10_000
_REST_S = 120
_REACTION_S = 0.5


def play_owners(seed):
    return run_scenario(Owners(Plan(seed)), seed)


class Owners(FleetScenario):
    async def run(self):
        asyncio.get_running_loop().set_exception_handler(lambda _, said: self._fault("error", repr(said)))
        self.desk = Desk(self.plan, self._note, self._fault)
        self._promised_tickets = set()
        """(user, order), until that user's rollback."""
        self._written_texts = set()
        self._cut_off_requests = set()
        self._may_edit_from_s = 0
        self._cluster = MemoryCluster(1)
        try:
            async with self._cluster.connect(), asyncio.timeout(_PATIENCE_S):
                self._tasks += [outside(self._supervise(slot)) for slot in range(2)]
                for number, step in enumerate(self.plan.steps):
                    await asyncio.sleep(step.pause_s)
                    await self._take_step(number, step)
                await asyncio.sleep(_REST_S)
                self._judge_keys()
                self._judge_page()
        except TimeoutError:
            self._fault("hang", "a caller still waits")
        finally:
            self._end()

    async def _live(self, slot, machine):
        tools = self.desk.declare_tools(machine)
        on_attention = with_all_clear(self._open_alert, self._close_alert)
        async with (
            machine.connect(self._cluster) as connection,
            Fence.open(tools.values(), connection=connection, tenant=None, on_attention=on_attention) as fence,
        ):
            self._replicas[slot] = SimpleNamespace(machine=machine, fence=fence, tools=tools)
            await asyncio.Future()

    async def _take_step(self, number, step):
        if step.kind == "edit":
            return self._edit()
        if step.kind == "write" and step.edit_after_s is not None:
            asyncio.get_running_loop().call_later(step.edit_after_s, self._edit)
        work = {"write": self._write, "rollback": self._roll_back}.get(step.kind, self._use_key)
        fates = iter([step.fate])
        while not await self._on_replica(step.replica, partial(work, number, step, fates)):
            self._cut_off_requests.add((step.user, step.order))
            await asyncio.sleep(1)
        return None

    def _edit(self):
        """Only `after=` can tell an edit from the write of a tool that is still running."""
        if self.plan.declares_after or now_s() >= max(self._may_edit_from_s, self.desk.late_answer_s + _REACTION_S):
            self.desk.edit()

    async def _write(self, number, step, fates, replica):
        FATES.set(fates)
        self._may_edit_from_s = math.inf
        with replica.fence.step(step.user, step=number, tool_call_id="a"), suppress(NotDone):
            await replica.tools["write"](f"text-{number}")
            self._written_texts.add(f"text-{number}")
        self._may_edit_from_s = now_s() + _REACTION_S
        self._note(f"text-{number} is {'' if f'text-{number}' in self._written_texts else 'not '}done")

    async def _use_key(self, number, step, fates, replica):
        USER.set(step.user)
        FATES.set(fates)
        request = step.user, step.order
        transaction = replica.fence.transaction("work", timeout=300) if step.is_in_transaction else nullcontext()
        try:
            with replica.fence.step(step.user, step=number, tool_call_id="a"):
                async with transaction:
                    answer = await replica.tools[step.kind](step.order)
        except (NotDone, KeyConflictError, ForbiddenError) as error:
            answer = f"{error!r} {getattr(error, 'earlier', None)}"
        else:
            if step.kind == "open_ticket":
                self._promised_tickets.add(request)
            elif step.order not in self.desk.payments.values():
                self._fault("told done, but missing", f"the payment of order {step.order}")
        self._note(f"{step.user} asks for {step.kind}({step.order}), and reads {answer}")
        is_allowed = self.plan.shares_results or step.user in ALLOWED_USERS[step.order]
        # A call that died before its tool could refuse is its conversation's, also if another one finishes it.
        if SECRET in answer and not is_allowed and request not in self._cut_off_requests:
            self._fault("a user reads another's result", f"{step.user}, for order {step.order}")

    async def _roll_back(self, number, step, fates, replica):
        self._promised_tickets -= {(step.user, order) for order in ALLOWED_USERS}
        if step.user == "ada":
            self._written_texts.clear()
        with suppress(UnknownConversationError):
            self._note(f"{step.user} rolls back: {await replica.fence.rollback(step.user)}")

    def _is_alerted(self, name):
        return not self.desk.call_ids[name].isdisjoint(self.alerts.values())

    def _judge_keys(self):
        desk = self.desk
        promised_orders = {order for _, order in self._promised_tickets}
        for order in promised_orders - set(desk.tickets.values()):
            self._fault("a promised ticket is gone", f"order {order}")
        for uuid, order in desk.tickets.items():
            if order not in promised_orders and not self._is_alerted(uuid):
                self._fault("a ticket stays that nobody holds", f"order {order}")
        for records in (desk.tickets, desk.payments):
            for order, count in Counter(records.values()).items():
                if count > 1:
                    self._fault("doubled", f"order {order}")

    def _judge_page(self):
        desk, plan = self.desk, self.plan
        for text in desk.list_marks("text") - self._written_texts:
            if not self._is_alerted(text):
                self._fault("ghost write", text)
        is_explained = plan.declares_after or plan.shape in PLAIN_SHAPES
        is_alerted = any(self._is_alerted(name) for name in desk.call_ids if name.startswith("text"))
        if is_alerted and is_explained and not desk.edit_count:
            self._fault("needless alert", str(self.alerts))
