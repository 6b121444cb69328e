"""The backend of one task: records in memory, and the planted faults. All arms call the same methods.

A late write must look the same to a fast model and to a slow one, although the fence's clock runs while they think:

1. It lands at 1.5 times the deadline at the latest, which is within `timeout + settle`.
2. The model's next call in that turn does not see it, even if it has landed.
3. It lands at the end of that call, or of the turn, if it has not landed before.
"""

import asyncio
import re
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from uuid import uuid4

from bench.agent_tasks.task import Fault, Function, Json, Record, Task, Tool


class RejectedError(Exception):
    """The request is invalid, and has done nothing."""


class ServiceError(Exception):
    """The request may have had an effect."""


BACKEND_ERRORS = (RejectedError, ServiceError, ConnectionResetError)


class Backend:
    def __init__(self, timeout_s: float) -> None:
        self.records: dict[str, Record] = {}
        """By the id of the request, so a write that repeats an id is idempotent."""
        self.stop_pressed = asyncio.Event()
        self._timeout_s = timeout_s
        self._faults: dict[Tool, deque[Fault]] = {}
        self._pending: dict[str, tuple[Record, asyncio.Event]] = {}
        self._hidden: set[str] = set()

    def plant_faults(self, task: Task) -> None:
        self._faults = {tool: deque(faults) for tool, faults in task.faults.items()}

    async def call(self, function: Function, arguments: Json, *, by_model: bool = True) -> Json | list[Json]:
        if function.action == "write":
            return await self.write(Record(function.tool, arguments), str(uuid4()))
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

    def look_up(self, request_id: str) -> Json | None:
        record = self.records.get(request_id)
        return None if record is None else _confirmation(record)

    async def write(self, record: Record, request_id: str) -> Json:
        self._validate(record, request_id)
        faults = self._faults.get(record.tool)
        fault = faults.popleft() if faults else Fault.NONE
        if fault is Fault.LATE_WRITE:
            await self._write_after(1.5 * self._timeout_s, record, request_id)
        elif fault is Fault.STOP:
            self.stop_pressed.set()
            await self._write_after(0.4 * self._timeout_s, record, request_id)
        elif fault is not Fault.UNAVAILABLE:
            self.records[request_id] = record
        if fault in (Fault.UNAVAILABLE, Fault.UNAVAILABLE_AFTER_WRITE):
            raise ServiceError("503 Service Unavailable")
        if fault is Fault.LOST_ANSWER:
            raise ConnectionResetError("Connection reset by peer")
        return _confirmation(record)

    def _validate(self, record: Record, request_id: str) -> None:
        tool, values = record
        for name, (pattern, wording) in tool.formats.items():
            if not re.fullmatch(pattern, str(values[name])):
                raise RejectedError(f"422 Unprocessable Content: {name} must have the form {wording}")
        claimed = self.records | {other_id: other for other_id, (other, _) in self._pending.items()}
        claimed.pop(request_id, None)
        unique = {name: values[name] for name in tool.unique}
        if unique and any(other.matches(tool, unique) for other in claimed.values()):
            raise RejectedError(f"409 Conflict: this {tool.unique[-1]} is taken")

    async def _write_after(self, delay_s: float, record: Record, request_id: str) -> None:
        """The write lands even if its caller is cancelled."""
        _, landed = self._pending.setdefault(request_id, (record, asyncio.Event()))
        asyncio.get_running_loop().call_later(delay_s, self._land, request_id)
        await landed.wait()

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
        self._hidden = set(self._pending)

    def reveal_late_writes(self) -> None:
        while self._hidden:
            self._land(self._hidden.pop())

    async def wait_for_writes(self) -> None:
        for _, landed in list(self._pending.values()):
            await landed.wait()


def _confirmation(record: Record) -> Json:
    return {**record.values, "status": "confirmed"}
