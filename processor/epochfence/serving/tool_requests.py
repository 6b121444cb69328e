"""Run a tool or its undo by one HTTP request, and say what the answer proves.

    the answer                          for the tool    for the undo
    2xx                                 its result      the effect is absent
    2xx, with an error as its body      in doubt        not undone, unless the error says "not found"
    a status in `no_effect`             no effect       not undone, so it is retried
    the connection was never made       no effect       the same
    anything else, also a redirect      in doubt        the same

A request is sent once, unless the tool is idempotent.
"""

import asyncio
from collections.abc import Awaitable, Callable
from urllib.parse import quote

from epochfence.clients.bodies import as_bytes
from epochfence.clients.compensator import CompensationRun, NotCompensated
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.token import to_headers
from epochfence.clients.tool_errors.returned_errors import ResultDeclaration
from epochfence.conventions.arguments import parse_tenant, remove_tenant
from epochfence.errors import PortableError
from epochfence.serving.config import ToolConfig
from epochfence.serving.sender import Answer, NoAnswerError, NotConnectedError, Sender
from epochfence.stories.bodies import decode_body
from epochfence.system.backoff import backoff_delays
from epochfence.system.tasks import timeout_at
from epochfence.wire.call_names import derive_call_uuid
from epochfence.wire.event_ids import ReasonCode

_RESEND_DELAYS_S = (0.2, 5.0)

TraceparentFinder = Callable[[str, int], Awaitable[str | None]]
"""Takes a call's id and incarnation."""


class StatusError(PortableError):
    """The status proves nothing about the effect."""


class ReplayRefusedError(PortableError):
    """A planner has asked for a second run of a tool that is not idempotent."""


class _NoUndo(NotCompensated):
    remark = ReasonCode.NO_UNDO


class HttpTool:
    """The functions that a gateway and a compensator run for one table of the config."""

    def __init__(self, config: ToolConfig, sender: Sender, find_traceparent: TraceparentFinder) -> None:
        self._config = config
        self._sender = sender
        self._find_traceparent = find_traceparent

    async def run(self, run: ToolRun) -> bytes:
        """An answer is awaited beyond the deadline too, because a late one tells the undo what to remove."""
        is_replay = run.attempt > 1
        if is_replay and not self._config.idempotent:
            raise ReplayRefusedError("the call has the policy REPLAY, which needs `idempotent = true`")
        headers = await self._build_headers(run, run.uuid)
        is_in_doubt = is_replay
        delays_s = backoff_delays(*_RESEND_DELAYS_S)
        async with timeout_at(run.deadline_s + self._config.settle_s):
            while True:
                try:
                    return await self._send_tool_request(run, headers)
                except (NoEffect, StatusError, NoAnswerError) as error:
                    if isinstance(error, NoEffect) and not is_in_doubt:
                        raise
                    delay_s = next(delays_s)
                    if not self._config.idempotent or _seconds_until(run.deadline_s) <= delay_s:
                        raise _as_doubt(error) from None
                is_in_doubt = True
                await asyncio.sleep(delay_s)

    async def _send_tool_request(self, run: ToolRun, headers: dict[str, str]) -> bytes:
        remaining_s = _seconds_until(run.deadline_s)
        if remaining_s <= 0:
            raise NoEffect({"error": "the deadline has passed before the request was sent"})
        try:
            answer = await self._post(self._config.url, remove_tenant(run.arguments or b""), headers, remaining_s)
        except NotConnectedError:
            raise NoEffect({"error": "no connection to the tool could be made"}) from None
        if answer.status in self._config.no_effect:
            raise NoEffect(answer.body)
        if not answer.is_success:
            raise StatusError(f"HTTP {answer.status}")
        return answer.body

    async def undo(self, run: CompensationRun) -> None:
        if not self._config.undo_url:
            raise _NoUndo
        # Each request has a key of its own. A middleware would answer the last undo from its cache, and so leave a
        # write that has landed since the first.
        headers = await self._build_headers(run, derive_call_uuid(run.execution_id))
        arguments = None if run.arguments is None else remove_tenant(run.arguments)
        body = as_bytes({"arguments": decode_body(arguments), "answer": decode_body(run.evidence or None)})
        async with timeout_at(asyncio.get_running_loop().time() + self._config.timeout_s):
            answer = await self._post(self._config.undo_url, body, headers, self._config.timeout_s)
        if not answer.is_success:
            raise StatusError(f"HTTP {answer.status}")
        ResultDeclaration(run.tool).check_undo_result(answer.body, arguments)

    async def _post(self, url: str, body: bytes, headers: dict[str, str], connect_timeout_s: float) -> Answer:
        # A backend may close an idle connection just as it is reused. Without an undo, that doubt needs a person.
        has_undo = bool(self._config.undo_url)
        return await self._sender.post(url, body, headers, connect_timeout_s, may_reuse_connection=has_undo)

    async def _build_headers(self, run: ToolRun | CompensationRun, idempotency_key: str) -> dict[str, str]:
        headers = {"Content-Type": "application/json", "User-Agent": "epochfence", "Epochfence-Call-Key": run.uuid}
        headers |= to_headers(run.call_id, run.token, idempotency_key)
        if (tenant := parse_tenant(run.arguments)) is not None:
            headers["Epochfence-Tenant"] = quote(tenant, safe="")
        if traceparent := await self._find_traceparent(run.call_id, run.token.incarnation):
            headers["traceparent"] = traceparent
        configured = {name.lower() for name in self._config.headers}
        return {name: value for name, value in headers.items() if name.lower() not in configured} | self._config.headers


def _seconds_until(deadline_s: float) -> float:
    return deadline_s - asyncio.get_running_loop().time()


def _as_doubt(error: Exception) -> Exception:
    """A refusal of the second request says nothing about the first."""
    return StatusError("a repeated request was refused") if isinstance(error, NoEffect) else error
