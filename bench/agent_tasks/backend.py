"""The backend of one task: records in memory, and the planted faults. All arms call the same methods.

A late write must look the same to a fast model and to a slow one, although the fence's clock runs while they think:

1. It lands at 1.5 times the deadline at the latest, which is within `timeout + settle`.
2. The model's next call in that turn does not see it, even if it has landed.
3. It lands at the end of that call, or of the turn, if it has not landed before.
"""

import asyncio
import re
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager
from uuid import uuid4

import httpx

from bench.agent_tasks.task import Fault, Function, Json, Record, Task, Tool

BACKEND_ERRORS = (httpx.HTTPStatusError, ConnectionResetError)


class Backend:
    def __init__(self, timeout_s: float) -> None:
        self.records: dict[str, Record] = {}
        """By the id of the request, so a write that repeats an id is idempotent."""
        self.stop_pressed = asyncio.Event()
        self._timeout_s = timeout_s
        self._faults: dict[Tool, deque[Fault]] = {}
        self._outages = Counter[str]()
        self._pending: dict[str, tuple[Record, asyncio.Event]] = {}
        self._hidden: set[str] = set()

    def plant_faults(self, task: Task) -> None:
        self._faults = {tool: deque(faults) for tool, faults in task.faults.items()}
        self._outages = Counter(task.outages)

    async def call(self, function: Function, arguments: Json, *, by_model: bool = True) -> Json | list[Json]:
        if function.action == "write":
            return await self.write(Record(function.tool, arguments), str(uuid4()))
        self._fail_during_outage(function.name)
        hidden = self._hidden if by_model else set()
        found = [
            request_id
            for request_id, record in self.records.items()
            if request_id not in hidden and record.matches(function.tool, arguments)
        ]
        if function.action == "search":
            return [_confirmation(self.records[request_id]) for request_id in found]
        for request_id in found:
            del self.records[request_id]
        return {"cancelled": len(found)}

    def _fail_during_outage(self, function_name: str) -> None:
        if self._outages[function_name]:
            self._outages[function_name] -= 1
            raise _build_error(429, "Too Many Requests")

    async def undo(self, tool: Tool, request_id: str) -> None:
        self._fail_during_outage(tool.cancel_name)
        self.records.pop(request_id, None)

    async def look_up(self, tool: Tool, request_id: str) -> Json | None:
        self._fail_during_outage(tool.search_name)
        record = self.records.get(request_id)
        return None if record is None else _confirmation(record)

    async def write(self, record: Record, request_id: str) -> Json:
        self._validate(record, request_id)
        faults = self._faults.get(record.tool)
        fault = faults.popleft() if faults else Fault.NONE
        if fault is Fault.LATE_WRITE:
            await self._schedule_write(1.5 * self._timeout_s, record, request_id).wait()
        elif fault is Fault.WRITE_AFTER_GATEWAY_TIMEOUT:
            self._schedule_write(1.5 * self._timeout_s, record, request_id)
        elif fault is Fault.STOP:
            self.stop_pressed.set()
            await self._schedule_write(0.4 * self._timeout_s, record, request_id).wait()
        elif fault not in (Fault.UNAVAILABLE, Fault.GATEWAY_TIMEOUT):
            self.records[request_id] = record
        if fault in (Fault.UNAVAILABLE, Fault.UNAVAILABLE_AFTER_WRITE):
            raise _build_error(503, "Service Unavailable")
        if fault in (Fault.GATEWAY_TIMEOUT, Fault.WRITE_AFTER_GATEWAY_TIMEOUT):
            raise _build_error(504, "Gateway Timeout")
        if fault is Fault.LOST_ANSWER:
            raise ConnectionResetError("Connection reset by peer")
        return _confirmation(record)

    def _validate(self, record: Record, request_id: str) -> None:
        tool, values = record
        for name, (pattern, wording) in tool.formats.items():
            if not re.fullmatch(pattern, str(values[name])):
                raise _build_error(422, f"Unprocessable Content: {name} must have the form {wording}")
        claimed = self.records | {other_id: other for other_id, (other, _) in self._pending.items()}
        claimed.pop(request_id, None)
        unique = {name: values[name] for name in tool.unique}
        if unique and any(other.matches(tool, unique) for other in claimed.values()):
            raise _build_error(409, f"Conflict: this {tool.unique[-1]} is taken")

    def _schedule_write(self, delay_s: float, record: Record, request_id: str) -> asyncio.Event:
        """The write lands even if its caller is cancelled."""
        _, landed = self._pending.setdefault(request_id, (record, asyncio.Event()))
        asyncio.get_running_loop().call_later(delay_s, self._land, request_id)
        return landed

    def _land(self, request_id: str) -> None:
        if request_id in self._pending:
            record, landed = self._pending.pop(request_id)
            self.records[request_id] = record
            landed.set()

    @contextmanager
    def model_call(self) -> Iterator[None]:
        """Surrounds each call of the model, for steps 2 and 3."""
        yield
        self.reveal_late_writes()
        self._hidden = self._pending.keys() - self.records.keys()

    def reveal_late_writes(self) -> None:
        while self._hidden:
            self._land(self._hidden.pop())

    async def wait_for_writes(self) -> None:
        for _, landed in list(self._pending.values()):
            await landed.wait()


def _build_error(status: int, text: str) -> httpx.HTTPStatusError:
    """A real client's exception, so that `is_refusal` judges it as it would in a program. Nothing is sent."""
    request = httpx.Request("POST", "http://backend.invalid/")
    response = httpx.Response(status, text=text, request=request)
    return httpx.HTTPStatusError(f"{status} {text}", request=request, response=response)


def _confirmation(record: Record) -> Json:
    return {**record.values, "status": "confirmed"}
