"""The last phase of `mcp probe`: make the server fail, and check that the config reads its answers correctly.

1. If the server's reads pass through a `FaultyNetwork`, break the requests of the tool, and then those of its undo.
2. Read objects that do not exist. This needs no network, and shows whether the server flags the errors of its backend.
"""

import re
import uuid
from collections.abc import Callable, Iterable
from contextlib import suppress

from epochfence.mcp_proxy.authoring.faulty_network import FaultyNetwork, NetworkFault
from epochfence.mcp_proxy.authoring.findings import ProbeRecorder
from epochfence.mcp_proxy.authoring.server_state import (
    ServerState,
    call_tool,
    describe_difference,
    format_request,
    get_response_text,
    read_stable_state,
    read_state,
)
from epochfence.mcp_proxy.authoring.undo_trial import WrongUndoError, format_not_restored
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import server_errors, undo_plan
from epochfence.mcp_proxy.fence.server_errors import apply_failed, get_error_text, had_no_effect, suggest_failed
from epochfence.mcp_proxy.fence.undo_plan import CallValues, NeedsPersonError, ToolRequest, get_undo_error
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.stories.probe_report import ProbeCheck

_MAX_MADE_UP_READS = 5
_MADE_UP_NUMBER = 2**31 - 2


class ErrorTrial:
    """Its methods raise WrongUndoError for an answer that the proxy would misread."""

    def __init__(
        self,
        session: Session,
        call: ToolRequest,
        config: ToolConfig,
        recorder: ProbeRecorder,
        report_step: Callable[[str], None],
    ) -> None:
        self._session = session
        self._call = call
        self._config = config
        self._recorder = recorder
        self._report_step = report_step
        self._reads: list[ToolRequest] = []
        self._initial_state: ServerState = {}

    async def break_requests(self, network: FaultyNetwork, reads: list[ToolRequest]) -> None:
        """`reads` must show the call's effect."""
        bytes_at_start = network.forwarded_bytes
        self._reads, self._initial_state = await read_stable_state(self._session, reads)
        if network.forwarded_bytes == bytes_at_start or not self._reads:
            return
        for fault in NetworkFault:
            await self._break_call(network, fault)
        values = await self._fetch_pre_call_values()
        await self._send_call(values)
        try:
            for fault in NetworkFault:
                await self._break_undo(network, fault, values)
        finally:
            await self._clean_up(values)

    async def _break_call(self, network: FaultyNetwork, fault: NetworkFault) -> None:
        values = await self._fetch_pre_call_values()
        self._report_step(f"fails the next request of {self._call.tool}")
        with network.failing(fault):
            response = await self._send_call(values)
        has_effect = await self._find_change() is not None
        await self._clean_up(values)
        if network.injected is None:
            return
        self._recorder.exercised.add(ProbeCheck.NETWORK_FAULTS)
        if not network.was_write_sent:
            self._recorder.results.network = "encrypted connections were cut. A 502 and a lost answer were not tried"
        answer = f"after {network.injected}, {self._call.tool} answers {get_response_text(response)!r:.200}"
        if had_no_effect(response, self._config, *self._call):
            if network.was_write_sent or has_effect:
                fix = "Match it with `doubtful`, or with `failed` if it has no isError, and not with `refused`"
                raise WrongUndoError(f"{answer}. This counts as no effect, but can hide a write. {fix}")
        elif get_error_text(response) is None and not has_effect:
            raise WrongUndoError(f"{answer}. This counts as a success, but the effect is missing. {_advise(response)}")

    async def _break_undo(self, network: FaultyNetwork, fault: NetworkFault, values: CallValues) -> None:
        request = self._build_undo(values)
        if request is None or await self._find_change() is None:
            return
        self._report_step(f"fails the next request of {request.tool}")
        with network.failing(fault):
            response = await call_tool(self._session, request)
        error = get_undo_error(self._config, request, response)
        # The proxy ignores `absent` for a 502, but a pattern that matches one would also match a 500.
        if network.injected is None or (error is not None and not matches(self._config.absent, error)):
            return
        if await self._find_change() is not None:
            answer = f"after {network.injected}, {request.tool} answers {get_response_text(response)!r:.200}"
            fix = "Match it with `failed` or `undo_failed`, and not with `absent`"
            raise WrongUndoError(f"{answer}. By this config it counts as undone, but the effect remains. {fix}")

    async def _fetch_pre_call_values(self) -> CallValues:
        return await undo_plan.fetch_pre_call_values(self._session, self._config, self._call.arguments)

    async def _send_call(self, values: CallValues) -> ServerResponse:
        """Call the tool, and add its result to `values`."""
        self._recorder.results.calls += 1
        self._recorder.calls_not_undone.append(format_request(self._call))
        response = apply_failed(await call_tool(self._session, self._call), self._config)
        if get_error_text(response) is None:
            values["result"] = response.result
        return response

    def _build_undo(self, values: CallValues) -> ToolRequest | None:
        with suppress(NeedsPersonError):
            return undo_plan.build_undo_request(self._config, values)
        return None

    async def _find_change(self) -> str | None:
        return describe_difference(self._initial_state, await read_state(self._session, self._reads))

    async def _clean_up(self, values: CallValues) -> None:
        if await self._find_change() is not None and (request := self._build_undo(values)) is not None:
            await call_tool(self._session, request)
        if (change := await self._find_change()) is not None:
            raise WrongUndoError(format_not_restored(change))
        self._recorder.calls_not_undone.pop()

    async def read_missing_objects(self, reads: list[ToolRequest]) -> None:
        for read in reads:
            response = apply_failed(await call_tool(self._session, read), self._config)
            error = server_errors.find_undeclared_error(response)
            text = server_errors.get_answer_text(response)
            if error is None or matches(self._config.refused, text):
                continue
            # Without a status, "not found" may be the read's own answer, from a server that flags real errors.
            is_own_notice = error.is_not_found() and not re.search(r"\b404\b", text)
            if error.status is not None or not (is_own_notice or self._config.failed):
                answer = f"for a made-up object, {read.tool} answers {text!r:.200} without isError"
                risk = f"Such an answer of {self._call.tool} would count as a success"
                raise WrongUndoError(f"{answer}. {risk}. {_advise(response)}")
            self._recorder.results.add_note(
                f"{read.tool} returns an error without isError. If writes do so too, match theirs with `failed`"
            )


def build_made_up_reads(tools: Iterable[ListedTool]) -> list[ToolRequest]:
    reads = []
    for tool in tools:
        if tool.is_read_only and (names := tool.find_missing({})):
            made_up = {"string": str(uuid.uuid4()), "integer": _MADE_UP_NUMBER, "number": _MADE_UP_NUMBER}
            arguments = {name: made_up.get(str(tool.parameters.get(name, {}).get("type"))) for name in names}
            if None not in arguments.values():
                reads.append(ToolRequest(tool.name, arguments))
    return reads[:_MAX_MADE_UP_READS]


def _advise(response: ServerResponse) -> str:
    return f"Add {suggest_failed(response)} to [server]"
