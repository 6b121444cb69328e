"""Ids that come again: after their calls have expired, on a second log, and as equal keys with other arguments.

A call_id names no single call here, so each record of the backend also has the log and the incarnation of its call.
"""

import asyncio
import random
from contextlib import AsyncExitStack, suppress
from typing import NamedTuple

from pydantic import BaseModel, Field

from epochfence.agents import Fence, KeyConflictError, NotDone, ToolChangedError, fenced, this_call
from epochfence.agents.loop import ToolLoop
from epochfence.calls import UnknownConversationError
from epochfence.errors import LateRetryError
from epochfence.protocol.admission import Parameters
from epochfence.testing import MemoryCluster
from tests.support.replicas.machines import Machine, outside

_RETENTION_S = 3_600
_REST_S = 120
_FATES = ["healthy"] * 4 + ["request lost", "answer lost", "refused", "late"]


class Request(NamedTuple):
    log: int
    conversation: str
    order: int
    text: str
    is_by_model: bool
    fate: str
    after_expiry: bool
    crash_before: int | None
    is_rolled_back: bool


class HiddenText(BaseModel):
    value: str = Field(exclude=True)


class Record(NamedTuple):
    uuid: str
    call: tuple[int, str, int]
    """Its log, call_id and incarnation."""
    text: str


class ReusedIds:
    """One request after another, each in a new process, which may crash. A third process watches each log."""

    def __init__(self, seed):
        chance = random.Random(f"reused ids {seed}")
        self._options = {
            "key": chance.choice(["order", "order", None]),
            "in_doubt": chance.choice(["undo", "finish"]),
            "idempotent": chance.random() < 0.5,
        }
        self._has_lookup = chance.random() < 0.3
        self._requests = [self._draw(chance) for _ in range(chance.randrange(2, 5))]
        self._hides_text = chance.random() < 0.2
        traits = f"lookup: {self._has_lookup}, hidden text: {self._hides_text}"
        self.plan = "\n".join(map(str, [self._options, traits, *self._requests]))
        self.faults = []
        self.trace = []
        self.alerts = []
        self._records = []
        self._fates = []
        self._machines = []

    def _draw(self, chance):
        log = int(chance.random() < (0.15 if self._options["key"] else 0.5))
        return Request(
            log,
            conversation=chance.choice("aab"),
            order=log,  # by definition an equal key is the same request, so the logs must not share one
            text=chance.choice(["red", "blue"]),
            is_by_model=chance.random() < 0.5,
            fate=chance.choice(_FATES),
            after_expiry=chance.random() < 0.4,
            crash_before=chance.randrange(8) if chance.random() < 0.25 else None,
            is_rolled_back=chance.random() < 0.25,
        )

    async def run(self):
        self._logs = [MemoryCluster(1, parameters=Parameters(_RETENTION_S * 1000)) for _ in range(2)]
        try:
            async with AsyncExitStack() as stack:
                watchers = {}
                for log in sorted({request.log for request in self._requests}):
                    connection = self._logs[log].connect()
                    opening = Fence.open(
                        [self._tool(log)], connection=connection, on_attention=self.alerts.append, tenant=None
                    )
                    watchers[log] = await stack.enter_async_context(opening)
                for request in self._requests:
                    await self._play(request, watchers[request.log])
        finally:
            self.faults = tuple(self.faults)  # the crashed processes go on now, so that they can end
            for machine in self._machines:
                machine.stop_before(None, None)
                machine.go_on()

    async def _play(self, request, watcher):
        if request.after_expiry:
            await asyncio.sleep(2 * _RETENTION_S)
            await watcher.missed("nobody")  # a log forgets only when it decides an event
        self._fates = [request.fate]
        machine = Machine("agent", request.crash_before)
        self._machines.append(machine)
        process = machine.start(self._process(machine, request))
        machine.tasks = [process, outside(machine.stopped.wait())]
        await asyncio.wait(machine.tasks, return_when=asyncio.FIRST_COMPLETED)
        if process.done():
            process.result()
        await asyncio.sleep(_REST_S)
        if request.is_rolled_back:
            with suppress(UnknownConversationError):
                self.trace.append(f"rollback: {await watcher.rollback(request.conversation)}")

    async def _process(self, machine, request):
        paint = self._tool(request.log)
        async with (
            machine.connect(self._logs[request.log]) as connection,
            Fence.open([paint], connection=connection, on_attention=self.alerts.append, tenant=None) as fence,
        ):
            try:
                heard = await _call(fence, paint, request, self._hides_text)
            except (NotDone, PermissionError, KeyConflictError, ToolChangedError) as error:
                heard = repr(error)
            except LateRetryError as error:
                if asyncio.get_running_loop().time() < _RETENTION_S:
                    raise
                heard = repr(error)
            self.trace.append(f"{request} hears {heard}")
            if heard in ("red", "blue") and heard != request.text:
                self._fault("dropped untold", str(request))

    def _fault(self, kind, detail):
        if isinstance(self.faults, list):
            self.faults.append((kind, detail))

    def _tool(self, log):
        async def find(call):
            return next((record.text for record in self._records if record.uuid == call.uuid), None)

        async def undo(call):
            own = log, call.run.call_id, call.run.token.incarnation
            self.trace.append(f"undo of {own}")
            for record in [record for record in self._records if record.uuid == call.uuid]:
                self._records.remove(record)
                if record.call != own:
                    self._fault("undo of another call's effect", f"{own} removes {record}")

        lookup = find if self._has_lookup else None

        @fenced(
            undo=undo, lookup=lookup, timeout=3, settle=2, deferred=False, no_effect=PermissionError, **self._options
        )
        async def paint(order: int, text: str | HiddenText) -> str:
            text = text.value if self._hides_text else text
            call = this_call()
            record = Record(call.uuid, (log, call.call_id, call.token.incarnation), text)
            fate = self._fates.pop() if self._fates else "healthy"
            self.trace.append(f"{record}: {fate}")
            if fate == "refused":
                raise PermissionError
            await asyncio.sleep(4 if fate == "late" else 0)
            earlier = await find(call) if self._options["idempotent"] else None
            if fate != "request lost" and earlier is None:
                if (
                    self._options["key"]
                    and self._options["idempotent"]
                    and log in (one.call[0] for one in self._records)
                ):
                    self._fault("a key has two UUIDs", str(record))
                self._records.append(record)
            if fate.endswith("lost"):
                raise ConnectionResetError
            return earlier or text

        return paint


async def _call(fence, paint, request, hides_text):
    arguments = {"order": request.order, "text": {"value": request.text} if hides_text else request.text}
    if request.is_by_model:
        loop = ToolLoop(
            fence, request.conversation, [{"role": "user", "content": "Paint it"}], [paint], restore="nothing"
        )
        return await loop.call("paint", arguments, response_id="r", tool_call_id="a")
    with fence.step(request.conversation, step=1, tool_call_id="a"):
        return await paint(request.order, HiddenText(value=request.text) if hides_text else request.text)
