"""The tool, the undo and `observe` that `mcp probe` supplies to the shared scenarios.

An undo's arguments come from the call's `values`: a dict of its "arguments", its "result" and the "before" response.
Each call is listed as not undone before it is sent, since it may take effect without an answer.
"""

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import undo_plan
from epochfence.mcp_proxy.fence.server_errors import apply_failed, get_error_text, had_no_effect
from epochfence.mcp_proxy.fence.undo_plan import CallValues, ToolRequest
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, uses_root
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS
from epochfence.testing.probing.mcp import server_state
from epochfence.testing.probing.mcp.evidence import Evidence
from epochfence.testing.probing.mcp.server_state import ServerState, call_tool
from epochfence.testing.probing.recorder import CheckFailedError
from epochfence.testing.probing.report import ProbeCheck
from epochfence.testing.probing.target import Mismatch, ProbeTarget
from epochfence.text.toml_text import format_toml_lines

Arguments = dict[str, Any]
MakeCall = Callable[[Arguments], Awaitable[ServerResponse]]

NOT_RESTORED = Mismatch(
    "the undo has NOT RESTORED the state", "Restore it yourself, or use --ignore if this does not matter"
)


class WrongUndoError(CheckFailedError, EpochfenceError):
    """The undo has failed, or has not restored the state. It fails a check, and ends the command."""


@dataclass
class McpCall:
    arguments: Arguments
    values: CallValues
    has_succeeded: bool = False  # the answer is no error, though `refused` may match it
    declares_no_effect: bool = False
    may_be_refusal: bool = False  # so its undo could remove an older object, and is not sent
    is_undone: bool = False  # an undo was really sent, and the server has accepted it


class McpTarget(ProbeTarget[McpCall]):
    """One tool in one session. Call `choose_reads` before the first write."""

    def __init__(
        self, session: Session, tool: str, config: ToolConfig, evidence: Evidence, report_step: Callable[[str], None]
    ) -> None:
        super().__init__(evidence.recorder)
        self.session = session
        self.tool = tool
        self.config = config
        self.evidence = evidence
        self.report_step = report_step
        self.reads: list[ToolRequest] = []  # their responses are the state
        self.slowest_read_s = 0.0  # of the `before` tool
        self.manual_undo_advice = f"Undo this call of {tool} yourself"

    # ---- The state ---------------------------------------------------------------------------------------------------

    async def choose_reads(self, candidates: list[ToolRequest]) -> None:
        """Keep the reads that answer the same twice, and take their answers as the start state."""
        self.reads, self.start_state = await server_state.read_stable_state(self.session, candidates)

    async def _read_state(self) -> ServerState:
        return await server_state.read_state(self.session, self.reads)

    def build_failure(self, mismatch: Mismatch, states: tuple[Any, Any] | None = None) -> WrongUndoError:
        difference = "" if states is None else f": {server_state.describe_difference(*states)}"
        return WrongUndoError(f"{mismatch.problem}{difference}. {mismatch.fix}")

    # ---- The tool ----------------------------------------------------------------------------------------------------

    def build_before_request(self, arguments: Arguments) -> ToolRequest | None:
        before_arguments = fill_template(self.config.before_arguments, {"arguments": arguments})
        if self.config.before is None or before_arguments is MISSING:
            return None
        return ToolRequest(self.config.before, before_arguments)

    async def open_call(self, arguments: Arguments) -> McpCall:
        """Read the old state that the undo may need, without calling the tool."""
        started_s = time.monotonic()
        values = await undo_plan.fetch_pre_call_values(self.session, self.config, arguments)
        self.slowest_read_s = max(self.slowest_read_s, time.monotonic() - started_s)
        return McpCall(arguments, values)

    async def call_tool(self, call: McpCall, make_call: MakeCall | None = None) -> ServerResponse:
        """Send the call, and store its outcome in it. `make_call` replaces the plain request, as by a late one."""
        calls_not_undone = self.evidence.calls_not_undone
        calls_not_undone.append(server_state.format_request(ToolRequest(self.tool, call.arguments)))
        response = apply_failed(await (make_call or self._make_plain_call)(call.arguments), self.config)
        calls_not_undone[-1] += f" (answer: {server_state.get_response_text(response):.200})"
        call.has_succeeded = get_error_text(response) is None
        call.declares_no_effect = had_no_effect(response, self.config)
        if call.has_succeeded:
            call.values["result"] = response.result
        return response

    async def _make_plain_call(self, arguments: Arguments) -> ServerResponse:
        self.results.calls += 1
        return await call_tool(self.session, ToolRequest(self.tool, arguments))

    async def send(self, call: McpCall, description: str = "is sent") -> None:
        """Send a call whose object may exist already, and decide whether its undo is safe."""
        response = await self.call_tool(call)
        if call.has_succeeded:
            await self.verify_write_back(call.arguments)
        if call.declares_no_effect:
            self.report_no_undo("the server refuses, so no undo runs")
        elif undo_plan.may_be_refusal(self.config, response, call.arguments):
            call.may_be_refusal = True
            self.report_no_undo("`harmless` does not cover the error, so the call would be escalated")

    # ---- The undo ----------------------------------------------------------------------------------------------------

    def report_no_undo(self, reason: str) -> None:
        """Say why the undo of a second call is not tested."""
        self.report_step(reason)
        self.evidence.skip_reasons[ProbeCheck.UNDO_SPARES_EQUAL_CALL] = reason

    async def undo(self, call: McpCall, *, with_result: bool, when: str = "") -> None:
        """Send the undo, if one is needed and safe. Raises NeedsPersonError or WrongUndoError."""
        if call.may_be_refusal:
            return
        values = {root: value for root, value in call.values.items() if with_result or root != "result"}
        request = undo_plan.build_undo_request(self.config, values)
        if request is None:
            return
        response = await call_tool(self.session, request)
        if (failure := undo_plan.get_undo_error(self.config, request, response)) is not None:
            raise WrongUndoError(f"{request.tool} failed: {failure}. {self.manual_undo_advice}")
        call.is_undone = True

    async def verify_write_back(self, arguments: Arguments) -> None:
        """If the undo writes the old value back, check that it extracts exactly that value from the `before` read.

        Suppose that the call wrote "42", and the read now returns "Value: 42". An undo that uses the whole response
        would store the prefix too.
        """
        read_request = self.build_before_request(arguments)
        template = dict(self.config.undo_arguments)
        if read_request is None or self.config.undo != self.tool:
            return
        response = await call_tool(self.session, read_request)
        current_values = undo_plan.parse_before_response(self.config, response)
        read_result = current_values.get("before", {})
        for name in template:
            is_written_back = name in CONTENT_PARAMETERS and name in arguments and uses_root(template[name], "before")
            if not is_written_back or fill_template(template[name], current_values) == arguments[name]:
                continue
            source = server_state.find_extraction_template(arguments[name], read_result, read_request.arguments)
            if source is not None:
                corrected = template | {name: source}
                # In memory only, so that the cleanup restores the right value.
                self.config = self.config.model_copy(update={"undo_arguments": corrected})
                line = format_toml_lines({"undo_arguments": corrected})[0]
                raise WrongUndoError(f"the undo is WRONG: it would store more than the old value. Write {line}")
