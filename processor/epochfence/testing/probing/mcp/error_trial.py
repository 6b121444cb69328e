"""The last phase of `mcp probe`: make the server fail, and check that the config reads its answers correctly.

1. If the server's reads pass through a `FaultyNetwork`, break the requests of the tool, and then those of its undo.
2. Read objects that do not exist. This needs no network, and shows whether the server flags the errors of its backend.
"""

import re
import uuid
from collections.abc import Iterable
from contextlib import suppress

from epochfence.mcp_proxy.fence import server_errors, undo_plan
from epochfence.mcp_proxy.fence.server_errors import apply_failed, had_no_effect, suggest_failed
from epochfence.mcp_proxy.fence.undo_plan import NeedsPersonError, ToolRequest, get_undo_error
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.testing.probing.mcp.faulty_network import FaultyNetwork, NetworkFault
from epochfence.testing.probing.mcp.server_state import (
    call_tool,
    get_response_text,
)
from epochfence.testing.probing.mcp.target import NOT_RESTORED, Arguments, McpCall, McpTarget, WrongUndoError
from epochfence.testing.probing.report import ProbeCheck
from epochfence.testing.probing.shared_scenarios import check_reported_outcome, undo_leftovers
from epochfence.testing.probing.target import Mismatch

_MAX_MADE_UP_READS = 5
_MADE_UP_NUMBER = 2**31 - 2


class ErrorTrial:
    """Its methods raise WrongUndoError for an answer that the proxy would misread."""

    def __init__(self, target: McpTarget, arguments: Arguments) -> None:
        self._target = target
        self._config = target.config
        self._arguments = arguments

    async def break_requests(self, network: FaultyNetwork, reads: list[ToolRequest]) -> None:
        """`reads` must show the call's effect."""
        target = self._target
        bytes_at_start = network.forwarded_bytes
        await target.choose_reads(reads)
        if network.forwarded_bytes == bytes_at_start or not target.reads:
            return
        for fault in NetworkFault:
            await self._break_call(network, fault)
        call = await target.open_call(self._arguments)
        await target.call_tool(call)
        try:
            for fault in NetworkFault:
                await self._break_undo(network, fault, call)
        finally:
            await self._clean_up(call)

    async def _break_call(self, network: FaultyNetwork, fault: NetworkFault) -> None:
        target = self._target
        call = await target.open_call(self._arguments)
        target.report_step(f"fails the next request of {target.tool}")
        with network.failing(fault):
            response = await target.call_tool(call)
        try:
            if network.injected is not None:
                await self._check_answer(network, call, response)
        except WrongUndoError:  # not `finally`: a server that has stopped answering gets no further write
            await self._clean_up(call)
            raise
        await self._clean_up(call)

    async def _check_answer(self, network: FaultyNetwork, call: McpCall, response: ServerResponse) -> None:
        target = self._target
        target.recorder.unexercised.discard(ProbeCheck.NETWORK_FAULTS)
        if not network.was_write_sent:
            target.results.network = "encrypted connections were cut. A 502 and a lost answer were not tried"
        answer = f"after {network.injected}, {target.tool} answers {get_response_text(response)!r:.200}"
        false_refusal = Mismatch(
            f"{answer}. This counts as no effect, but can hide a write",
            "Match it with `doubtful`, or with `failed` if it has no isError, and not with `refused`",
        )
        false_success = Mismatch(f"{answer}. This counts as a success, but the effect is missing", _advise(response))
        # As the proxy reads it: with the tool's name, more errors show that the server rejected the call unrun.
        call.declares_no_effect = had_no_effect(response, self._config, target.tool)
        if call.declares_no_effect and network.was_write_sent:  # the network has dropped it, so no read can show it
            raise target.build_failure(false_refusal)
        await check_reported_outcome(target, call, false_refusal=false_refusal, false_success=false_success)

    async def _break_undo(self, network: FaultyNetwork, fault: NetworkFault, call: McpCall) -> None:
        target = self._target
        try:
            request = undo_plan.build_undo_request(self._config, call.values)
        except NeedsPersonError:
            return
        if request is None or await target.observe() == target.start_state:
            return
        target.report_step(f"fails the next request of {request.tool}")
        with network.failing(fault):
            response = await call_tool(target.session, request)
        error = get_undo_error(self._config, request, response)
        # The proxy ignores `absent` for a 502, but a pattern that matches one would also match a 500.
        if network.injected is None or (error is not None and not matches(self._config.absent, error)):
            return
        answer = f"after {network.injected}, {request.tool} answers {get_response_text(response)!r:.200}"
        problem = f"{answer}. By this config it counts as undone, but the effect remains"
        fix = "Match it with `failed` or `undo_failed`, and not with `absent`"
        await target.expect_restored(target.start_state, problem, fix)

    async def _clean_up(self, call: McpCall) -> None:
        target = self._target
        with suppress(NeedsPersonError):
            await undo_leftovers(target, [call])
        await target.expect_restored(target.start_state, *NOT_RESTORED)
        target.evidence.calls_not_undone.pop()

    async def read_missing_objects(self, reads: list[ToolRequest]) -> None:
        for read in reads:
            response = apply_failed(await call_tool(self._target.session, read), self._config)
            error = server_errors.find_undeclared_error(response)
            text = server_errors.get_answer_text(response)
            if error is None or matches(self._config.refused, text):
                continue
            # Without a status, "not found" may be the read's own answer, from a server that flags real errors.
            is_own_notice = error.is_not_found() and not re.search(r"\b404\b", text)
            if error.status is not None or not (is_own_notice or self._config.failed):
                answer = f"for a made-up object, {read.tool} answers {text!r:.200} without isError"
                risk = f"Such an answer of {self._target.tool} would count as a success"
                raise WrongUndoError(f"{answer}. {risk}. {_advise(response)}")
            self._target.results.add_note(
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
