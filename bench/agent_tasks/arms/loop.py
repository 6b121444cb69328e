"""The arms with a hand-written loop: plain functions, or the same ones behind `ToolLoop`."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from inspect import Parameter, Signature
from typing import Any

from bench.agent_tasks.arms.session import RETURNED_REFUSAL, OpenSession, Session, describe_error, describe_timeout
from bench.agent_tasks.backend import BACKEND_ERRORS, Backend
from bench.agent_tasks.task import Function, Json, Record, Tool, list_functions
from epochfence.agents import Fence, Undo, fenced, is_error_result, is_refusal, this_call
from epochfence.agents.loop import ToolLoop
from epochfence.agents.not_arrived import not_arrived_tool

_BACKEND: ContextVar[Backend] = ContextVar("backend")
_REPORT = Tool("report_not_arrived", "report", "", {"call": str}, recovery="none")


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
            return describe_error(error)
        return json.dumps(answer, ensure_ascii=False, sort_keys=True)


class FencedSession(Session):
    def __init__(self, fence: Fence, conversation: str, backend: Backend, tools: dict[str, Callable[..., Any]]) -> None:
        self._fence = fence
        self._conversation = conversation
        self._backend = backend
        self._tools = tools
        self._reply_number = 0

    def list_own_functions(self, tools: Sequence[Tool]) -> list[Function]:
        if _REPORT.name not in self._tools or not any(map(_is_reportable, tools)):
            return []
        description = " ".join(str(self._tools[_REPORT.name].__doc__).split())
        return [Function(_REPORT.name, "write", _REPORT, description)]

    def begin_turn(self, messages: list[Json], number: int) -> None:
        after = f"turn-{number - 1}" if number else None
        self._loop = ToolLoop(
            self._fence, self._conversation, messages, self._tools, turn=f"turn-{number}", after=after
        )

    async def restore(self) -> None:
        self._reply_number += 1  # this runs once before each reply, whose calls share a response id
        await self._loop.restore()

    async def call(self, function: Function, arguments: Json, call_id: str) -> str:
        _BACKEND.set(self._backend)
        response_id = f"reply-{self._reply_number}"
        return str(await self._loop.call(function.name, arguments, response_id=response_id, tool_call_id=call_id))

    async def end_turn(self) -> None:
        await self._loop.end_turn()


def choose_options(tool: Tool, undo: object, lookup: object, timeout_s: float) -> Json:
    """The options of `fenced` that docs/reference/agents.md gives for this tool. A test compares the two."""
    by_recovery: dict[str, Json] = {
        "idempotent": {"in_doubt": "finish", "idempotent": True},
        "lookup": {"in_doubt": "finish", "lookup": lookup},
        "finish or undo": {"in_doubt": "finish", "undo": undo},
        "undo": {"undo": undo},
        "none": {"in_doubt": "finish"},
    }
    times = {"timeout": timeout_s, "settle": timeout_s, "deferred": False}
    options = {"undo": None, **times, "key": tool.key, **by_recovery[tool.recovery]}
    if tool.returns_errors:
        return options | {"failed": is_error_result, "refused": _is_returned_refusal}
    return options | {"no_effect": is_refusal}


def _is_reportable(tool: Tool) -> bool:
    return tool.recovery == "none"


def _is_returned_refusal(result: object) -> bool:
    return re.match(RETURNED_REFUSAL, str(result)) is not None


async def _send(tool: Tool, request: Awaitable[Any]) -> Any:
    try:
        return await request
    except BACKEND_ERRORS as error:
        if not tool.returns_errors:
            raise
        return describe_error(error)


def _make_fenced(tool: Tool, timeout_s: float, *, allow_resend: bool) -> Callable[..., Any]:
    backends: dict[str, Backend] = {}  # an undo or a lookup runs outside its caller's context

    async def write(**arguments: Any) -> Any:
        request_id = this_call().uuid
        if request_id not in backends:
            backends[request_id] = _BACKEND.get()
        return await _send(tool, backends[request_id].write(Record(tool, arguments), request_id))

    async def undo(call: Undo) -> Any:
        return await _send(tool, backends[call.uuid].undo(tool, call.uuid)) if call.uuid in backends else None

    async def look_up(call: Undo) -> Any:
        return await _send(tool, backends[call.uuid].look_up(tool, call.uuid)) if call.uuid in backends else None

    parameters = [Parameter(name, Parameter.KEYWORD_ONLY, annotation=kind) for name, kind in tool.parameters.items()]
    write.__signature__ = Signature(parameters, return_annotation=Json | str)  # type: ignore[attr-defined]
    write.__annotations__ = {**tool.parameters, "return": Json | str}
    write.__name__ = tool.name
    options = choose_options(tool, undo, look_up, timeout_s)
    return fenced(**options, allow_resend=allow_resend and tool.recovery == "none")(write)


def _make_plain(function: Function) -> Callable[..., Any]:
    async def call(**arguments: Any) -> Any:
        try:
            return await _BACKEND.get().call(function, arguments)
        except BACKEND_ERRORS as error:
            return describe_error(error)  # as the unfenced loop shows it

    return call


@asynccontextmanager
async def open_loop_arm(
    tools: Sequence[Tool], timeout_s: float, log: str | None, *, allow_resend: bool = False
) -> AsyncIterator[OpenSession]:
    """Without a `log`, the arm is unfenced. `allow_resend` is for the tools that the fence cannot recover.

    Without that option, the model gets `not_arrived_tool` for them, as in docs/guides/resolving.md.
    """

    async def open_plain(conversation: str, backend: Backend) -> Session:
        return PlainSession(backend, timeout_s)

    if log is None:
        yield open_plain
        return
    plain = {name: _make_plain(function) for name, function in list_functions(tools, search=True).items()}
    writes = {tool.name: _make_fenced(tool, timeout_s, allow_resend=allow_resend) for tool in tools}
    async with Fence.open(writes.values(), connection=log, tenant=None) as fence:
        if not allow_resend:
            plain[_REPORT.name] = not_arrived_tool(fence, [writes[tool.name] for tool in filter(_is_reportable, tools)])

        async def open_fenced(conversation: str, backend: Backend) -> Session:
            return FencedSession(fence, conversation, backend, plain | writes)

        yield open_fenced
