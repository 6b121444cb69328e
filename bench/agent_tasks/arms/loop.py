"""The arms with a hand-written loop: plain functions, or the same ones behind `ToolLoop`."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from inspect import Parameter, Signature
from typing import Any

from bench.agent_tasks.arms.session import OpenSession, Session, describe_timeout
from bench.agent_tasks.backend import BACKEND_ERRORS, Backend, RejectedError
from bench.agent_tasks.task import Function, Json, Record, Tool, list_functions
from epochfence.agents import Fence, Undo, fenced, this_call
from epochfence.agents.loop import ToolLoop

_BACKEND: ContextVar[Backend] = ContextVar("backend")


class PlainSession(Session):
    def __init__(self, backend: Backend, timeout_s: float) -> None:
        self._backend = backend
        self._timeout_s = timeout_s

    async def call(self, function: Function, arguments: Json, call_id: str) -> str:
        try:
            answer = await asyncio.wait_for(self._backend.call(function, arguments), self._timeout_s)
        except TimeoutError:
            return describe_timeout(self._timeout_s)
        except BACKEND_ERRORS as error:
            return f"Error: {error}"
        return json.dumps(answer, ensure_ascii=False, sort_keys=True)


class FencedSession(Session):
    def __init__(self, fence: Fence, conversation: str, backend: Backend, tools: dict[str, Callable[..., Any]]) -> None:
        self._fence = fence
        self._conversation = conversation
        self._backend = backend
        self._tools = tools

    def begin_turn(self, messages: list[Json], number: int) -> None:
        after = f"turn-{number - 1}" if number else None
        self._loop = ToolLoop(
            self._fence, self._conversation, messages, self._tools, turn=f"turn-{number}", after=after
        )

    async def restore(self) -> None:
        await self._loop.restore()

    async def call(self, function: Function, arguments: Json, call_id: str) -> str:
        _BACKEND.set(self._backend)
        return str(await self._loop.call(function.name, arguments, response_id=call_id, tool_call_id=call_id))

    async def end_turn(self) -> None:
        await self._loop.end_turn()


def _make_fenced(tool: Tool, timeout_s: float) -> Callable[..., Any]:
    backends: dict[str, Backend] = {}  # an undo or a lookup runs outside its caller's context

    async def write(**arguments: Any) -> Json:
        request_id = this_call().uuid
        if request_id not in backends:
            backends[request_id] = _BACKEND.get()
        return await backends[request_id].write(Record(tool, arguments), request_id)

    async def undo(call: Undo) -> None:
        if call.uuid in backends:
            backends[call.uuid].records.pop(call.uuid, None)

    async def look_up(call: Undo) -> Json | None:
        return backends[call.uuid].look_up(call.uuid) if call.uuid in backends else None

    parameters = [Parameter(name, Parameter.KEYWORD_ONLY, annotation=kind) for name, kind in tool.parameters.items()]
    write.__signature__ = Signature(parameters, return_annotation=Json)  # type: ignore[attr-defined]
    write.__annotations__ = {**tool.parameters, "return": Json}
    write.__name__ = tool.name
    return fenced(
        undo=undo if tool.recovery == "undo" else None,
        in_doubt="finish" if tool.finishes else "undo",
        idempotent=tool.recovery == "idempotent",
        lookup=look_up if tool.recovery == "lookup" else None,
        no_effect=(RejectedError,) if tool.declares_no_effect else (),
        key=tool.key,
        timeout=timeout_s,
        max_timeout=timeout_s,
        settle=timeout_s,
    )(write)


def _make_plain(function: Function) -> Callable[..., Any]:
    async def call(**arguments: Any) -> Any:
        return await _BACKEND.get().call(function, arguments)

    return call


@asynccontextmanager
async def open_loop_arm(tools: Sequence[Tool], timeout_s: float, log: str | None) -> AsyncIterator[OpenSession]:
    """Without a `log`, the arm is unfenced."""

    async def open_plain(conversation: str, backend: Backend) -> Session:
        return PlainSession(backend, timeout_s)

    if log is None:
        yield open_plain
        return
    plain = {name: _make_plain(function) for name, function in list_functions(tools, search=True).items()}
    writes = {tool.name: _make_fenced(tool, timeout_s) for tool in tools}
    async with Fence.open(writes.values(), connection=log) as fence:

        async def open_fenced(conversation: str, backend: Backend) -> Session:
            return FencedSession(fence, conversation, backend, plain | writes)

        yield open_fenced
