"""Run a plan: a chat server with `ToolLoop`, a task queue with `fence.step`, and a model that knows no fence."""

import asyncio
import json
from contextlib import suppress
from functools import partial
from itertools import count
from typing import NamedTuple

from epochfence.agents import Fence, KeyConflictError, NotDone, SupersededError
from epochfence.agents.loop import ToolLoop
from epochfence.clients.attention import with_all_clear
from epochfence.testing import MemoryCluster
from tests.support.black_box.defaults.judge import DONE, NOT_DONE, NOTHING_NEW, Answer, Removal, find_faults
from tests.support.black_box.defaults.plan import Plan
from tests.support.black_box.defaults.shop import RefusedError, Shop, declare_tools
from tests.support.black_box.fleet import FleetScenario, run_scenario
from tests.support.replicas.machines import Machine, outside

REST_S = 900
"""Longer than a crashed call needs to be undone."""
PATIENCE_S = 86_400
_TASK_RETRIES = 3


class Replica(NamedTuple):
    machine: Machine
    fence: Fence
    tools: dict


def play_defaults(seed):
    return run_scenario(DefaultsScenario(Plan(seed)), seed)


class DefaultsScenario(FleetScenario):
    def __init__(self, plan):
        super().__init__(plan)
        self.shop = Shop(plan, self._note)
        self.answers = []
        self.removals = {}
        self._stored_turns = {chat: {} for chat in plan.chats}
        """The chat server's database, which has only texts: chat -> turn id -> messages."""
        self._begun_turns = set()
        self._ids = count()

    async def run(self):
        asyncio.get_running_loop().set_exception_handler(lambda _, context: self._fault("error", repr(context)))
        self._cluster = MemoryCluster()
        try:
            async with self._cluster.connect(), asyncio.timeout(PATIENCE_S):
                self._tasks = [outside(self._supervise(slot)) for slot in range(2)]
                await asyncio.gather(*map(self._chat, self.plan.chats), *map(self._retry_task, self.plan.tasks))
                await asyncio.sleep(REST_S)
                self.faults += find_faults(self.shop, self.answers, self.removals, set(self.alerts.values()))
                self.faults += self._find_needless_failures()
        except TimeoutError:
            self._fault("hang", "a chat or a task still waits")
        finally:
            self._end()

    def _find_needless_failures(self):
        """Without a fault, only a key that is taken, or a page that a person has edited, may stand in the way."""
        if not self.plan.is_calm:
            return
        for answer in self.answers:
            if answer.told == NOT_DONE and answer.order.tool == "open_ticket" and answer.caller not in self.removals:
                yield "not done without a fault", str(answer)
        if self.alerts and not self.removals:
            yield "an alert without a fault", str(self.alerts)

    async def _live(self, slot, machine):
        tools = declare_tools(lambda _: self.shop)
        on_attention = with_all_clear(self._open_alert, self._close_alert)
        async with (
            machine.connect(self._cluster) as connection,
            Fence.open(tools.values(), connection=connection, on_attention=on_attention, tenant=None) as fence,
        ):
            self._replicas[slot] = Replica(machine, fence, tools)
            await asyncio.Future()

    async def _until_done(self, slot, work):
        """A client sends its request again if the replica crashes."""
        while not await self._on_replica(slot, work):
            slot = 1 - slot

    def _get_conversation(self, name):
        return name

    # ---- the task queue ---------------------------------------------------------------------------------------------

    async def _retry_task(self, task):
        await asyncio.sleep(task.pause_s)
        told = []
        for retries in range(_TASK_RETRIES + 1):
            await self._until_done(task.replica, partial(self._run_task, task, retries, told))
            if told[-1] == DONE:
                break
            await asyncio.sleep(task.retry_delay_s)
        self.answers.append(Answer(task.id, task.order, told[-1], is_for_model=False))

    async def _run_task(self, task, retries, told, replica):
        try:
            with replica.fence.step(self._get_conversation(task.id), step=retries, tool_call_id="a"):
                result = await replica.tools[task.order.tool](**task.order.arguments)
        except (NotDone, RefusedError, KeyConflictError) as error:
            self._note(f"{task.id} gets {error!r}")
            told.append(NOT_DONE)
        else:
            self._note(f"{task.id} gets {result}")
            told.append(DONE)

    # ---- the chat server --------------------------------------------------------------------------------------------

    async def _chat(self, chat):
        for turn in self.plan.chats[chat]:
            await asyncio.sleep(turn.pause_s)
            after = next(reversed(self._stored_turns[chat]), None)
            run = partial(self._run_turn, chat, turn, after)
            self._note(f"turn {turn.id} is {turn.fate}")
            if turn.fate == "removed":
                await self._remove_while_running(chat, turn, after, run)
                continue
            if turn.fate == "stopped":
                await self._on_replica(turn.replica, run, cancel_after_s=turn.fate_after_s)
            if turn.fate == "submitted twice":
                await asyncio.gather(self._on_replica(turn.replica, run), self._submit_again(turn, run))
            while turn.id not in self._stored_turns[chat]:
                await self._on_replica(turn.replica, run)
            if turn.is_page_edited:
                await asyncio.sleep(REST_S)  # the guide's limit: no call on the page is in doubt
                self.shop.edit_as_person(chat, f"edit after {turn.id}")
            if turn.fate == "removed later":
                await self._remove(chat, turn, after)

    async def _submit_again(self, turn, run):
        await asyncio.sleep(turn.fate_after_s)
        await self._on_replica(1 - turn.replica, run)

    async def _remove_while_running(self, chat, turn, after, run):
        running = asyncio.create_task(self._on_replica(turn.replica, run))
        while turn.id not in self._begun_turns and not running.done():
            await asyncio.sleep(0.05)
        await asyncio.sleep(turn.fate_after_s)
        await self._remove(chat, turn, after)
        await running
        self._stored_turns[chat].pop(turn.id, None)

    async def _remove(self, chat, turn, after):
        async def roll_back(replica):
            report = await replica.fence.rollback(self._get_conversation(chat), after_turn=after)
            self._note(f"turn {turn.id} is rolled back: {report}")
            not_undone = {call.call_id for call in report.not_undone}
            self.removals[turn.id] = Removal(turn.orders, asyncio.get_running_loop().time(), not_undone)

        await self._until_done(1 - turn.replica, roll_back)
        self._stored_turns[chat].pop(turn.id, None)

    async def _run_turn(self, chat, turn, after, replica):
        stored = self._stored_turns[chat]
        if turn.id in stored:
            return  # a client has resent a turn that has ended
        request = {"role": "user", "content": f"Request {turn.id}"}
        messages = [*(dict(message) for earlier in stored.values() for message in earlier), dict(request)]
        loop = ToolLoop(replica.fence, self._get_conversation(chat), messages, replica.tools, turn=turn.id, after=after)
        with suppress(SupersededError):
            answers = await self._converse(loop, messages, turn)
            await loop.end_turn()  # first, as in docs/guides/restoring.md: a superseded run must store nothing
            if turn.id not in stored:
                stored[turn.id] = [request, {"role": "assistant", "content": "Done."}]
                self.answers += answers

    async def _converse(self, loop, messages, turn):
        """The model makes each of the turn's orders that has no answer after the user's message."""
        while True:
            known_count = len(messages)
            await loop.restore()
            self._note(f"turn {turn.id} goes on with {messages[known_count - 1 :]}")
            self._begun_turns.add(turn.id)
            await asyncio.sleep(turn.thinks_s)
            answers = [Answer(turn.id, order, _read_answer(messages, order), True) for order in turn.orders]
            order = next((answer.order for answer in answers if answer.told is None), None)
            if order is None:
                return answers
            call_id, arguments = f"call_{next(self._ids)}", json.dumps(order.arguments)
            call = {"id": call_id, "type": "function", "function": {"name": order.tool, "arguments": arguments}}
            messages.append({"role": "assistant", "content": None, "tool_calls": [call]})
            text = await loop.call(order.tool, arguments, response_id=call_id, tool_call_id=call_id)
            self._note(f"turn {turn.id} reads {text}")
            messages.append({"role": "tool", "tool_call_id": call_id, "content": text})


def _read_answer(messages, order):
    """Return what the messages after the user's say about an order, or None if it was not made."""
    start = max(index for index, message in enumerate(messages) if message["role"] == "user")
    texts = {message["tool_call_id"]: message["content"] for message in messages[start:] if message["role"] == "tool"}
    calls = [call for message in messages[start:] for call in message.get("tool_calls", ())]
    for call in reversed(calls):
        if (call["function"]["name"], json.loads(call["function"]["arguments"])) == order:
            if "was already done" in texts[call["id"]]:  # in another conversation
                return NOTHING_NEW
            if not texts[call["id"]].startswith('{"done"'):
                return NOT_DONE
            return NOTHING_NEW if f"{order.tool} did not run again" in str(messages[start:]) else DONE
    return None
