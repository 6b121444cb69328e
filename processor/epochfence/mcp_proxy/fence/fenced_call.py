"""The base class for one MCP `tools/call` request to a fenced tool.

If the server reports success after the deadline, the effect may already be getting undone. So the proxy cannot just
relay the server's *response*. Its *reply* to the client follows the outcome in the log:

1. `CallOpener` submits the call to the call runtime, which logs it.
2. The runtime invokes `read_old_state` if the undo will need that, then `execute`, which forwards the request.
3. Once the log has decided, the proxy calls `build_reply` and `send_reply`.

The subclasses differ in what happens when the client stops waiting: an `UndoableCall` is aborted and undone, while a
`FinishingCall` runs to completion.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from typing import Any

from epochfence.calls import Identity
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.lifecycle import Call
from epochfence.calls.request import CallResult
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.clients import Cancelled, Committed, Failed, NoEffect
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import model_messages, server_errors
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.secret_masking import SecretMasker
from epochfence.mcp_proxy.fence.undo_plan import CallValues, NeedsPersonError, fetch_old_state, select_undo
from epochfence.mcp_proxy.fence.undo_tool_calls import LocalRequestState
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import RpcMessage, ServerResponse, build_response, get_object, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.protocol.conventions.reason_codes import sanitize_detail
from epochfence.text.secret_masking import mask_credentials

DECISION_TIMEOUT_S = 10
"""How long a client waits for the log's decision on a call whose tool has started."""

ReadBody = Callable[[bytes | None], dict[str, Any]]
"""Decodes arguments or a result from the log, including those that were spilled to a file."""


class ToolError(Exception):
    """The tool returned an error, but may have had an effect."""


class ProxiedCall(ABC):
    """A request to a fenced tool. A *line* is an encoded JSON-RPC message, here that of `request`."""

    def __init__(
        self, session: Session, request: RpcMessage, line: bytes, tool: ToolConfig, server: ServerConfig
    ) -> None:
        self.session = session
        self.request = request
        self.line = line
        self.tool = tool
        self.server = server
        self.name: str = request["params"]["name"]
        self.arguments = get_object(request["params"], "arguments")
        self.meta = get_object(request["params"], "_meta")
        self.identity = Identity()
        """Used unless the tool has a deduplication key."""
        self.request_state = LocalRequestState(session)  # tells the undo how far the request got
        loop = asyncio.get_running_loop()
        self.reply: asyncio.Future[bytes | None] = loop.create_future()
        """Resolves to the line for the client, or to None if the fence has nothing to send."""
        self.server_wait_done: asyncio.Future[None] = loop.create_future()
        """Resolves when the proxy stops waiting for the response, after which the server may be shut down."""
        self.is_cancelled = False

        # Set by `CallOpener`.
        self.runtime_call: Call | None = None
        self.resources: list[str] = []
        self.undo_digests: list[bytes] = []
        """Calls with the same undo must not overlap, since undoing one would remove the other's effect."""
        self.bodies: list[bytes] = []
        """The arguments, then the old state (if any), encoded for the log."""

        # Set by `read_old_state` and `execute`.
        self.is_reading_old_state = False
        self._old_state: CallValues = {}
        self.run: ToolExecution | None = None
        self.response: ServerResponse | None = None
        self.payload: bytes | None = None
        """The result or refusal, encoded for the log."""
        self.has_tool_finished = False
        """Whether the server has responded or exited."""

    @property
    def is_sent(self) -> bool:
        return self.run is not None

    @property
    def is_idempotent(self) -> bool:
        listed_tool = self.session.tools.get(self.name)
        return listed_tool is not None and listed_tool.is_idempotent

    @cached_property
    def secrets(self) -> SecretMasker:
        """Access this only after the session has loaded the tool's schema."""
        return SecretMasker(self.server, self.tool, self.session.tools.get(self.name), self.arguments)

    @abstractmethod
    async def _call_server(self, run: ToolExecution) -> ServerResponse:
        """Send the request, and return the server's final response. Raises ServerGoneError."""

    @abstractmethod
    def cancel(self, cancellation: RpcMessage | None) -> None:
        """Handle the client's cancellation message, or its disconnect if `cancellation` is None."""

    def conflicts_with(self, other: "ProxiedCall") -> bool:
        return not {*self.resources, *self.undo_digests}.isdisjoint([*other.resources, *other.undo_digests])

    async def read_old_state(self) -> CallValues:
        """Read the data that this call will overwrite, using the configured `before` tool."""
        self.is_reading_old_state = True
        self._old_state = await fetch_old_state(self.session, self.tool, self.arguments, self.meta)
        self.is_reading_old_state = False
        return dict(self.secrets.mask(self._old_state))

    async def execute(self, body_store: BodyStore, running: ExecutionContext) -> bytes:
        """Run the tool, and return its result encoded for the log.

        Raises NoEffect if the tool did nothing, and ToolError or ServerGoneError if its effect is in doubt.
        """
        if self.reply.done():  # the client has cancelled the call, or was told that nothing was done
            raise NoEffect
        self.run = running.execution
        self.request_state.is_started = self.request_state.is_awaited = True
        try:
            self.response = await self._call_server(running.execution)
        finally:
            self.has_tool_finished = True
            self._stop_waiting_for_server()
        masked_response = ServerResponse(self.secrets.mask(self.response.message), line=b"")
        error = server_errors.get_error_text(masked_response)
        if self.had_no_effect:
            # The message may contain a lone surrogate.
            self.payload = None if error is None else error.encode(errors="replace")
            raise NoEffect(self.payload)
        if error is not None:
            self.request_state.has_final_error = not self._may_still_be_running(self.response, error)
            raise ToolError
        self.payload = await body_store.encode(masked_response.result)
        return self.payload

    def _may_still_be_running(self, response: ServerResponse, error: str) -> bool:
        """Whether the backend may act even after this error, so that an immediate undo is not enough."""
        is_rpc_error = "error" in response.message
        if is_rpc_error or matches(self.tool.doubtful, error, if_slow=True):
            return True
        return server_errors.is_timeout(response, self.arguments)

    def _stop_waiting_for_server(self) -> None:
        self.request_state.is_awaited = False
        if not self.server_wait_done.done():
            self.server_wait_done.set_result(None)

    @property
    def had_no_effect(self) -> bool:
        if self.response is None:
            return False
        return server_errors.had_no_effect(self.response, self.tool, self.name, self.arguments)

    @property
    def has_succeeded(self) -> bool:
        """Whether the server reported success. The log may still reject the result as late."""
        is_result = self.response is not None and server_errors.get_error_text(self.response) is None
        return is_result and not self.had_no_effect

    @property
    def can_be_undone(self) -> bool:
        """False if it is already certain that aborting the call would escalate it to an operator."""
        if self.run is None:
            return self.tool.has_undo
        if self.run.key_has_earlier_effect:  # an expired call with the same key may have an effect too
            return False
        try:
            select_undo(self.tool, {"arguments": self.arguments, **self._old_state})
        except NeedsPersonError:
            return False
        # An undo may need a value from the result, such as an id. Only a `lookup` tool can fetch a lost one.
        is_result_lost = self.has_tool_finished and not self.has_succeeded
        return not (is_result_lost and self.tool.needs_result and self.tool.lookup is None)

    def send_reply(self, reply: bytes | str) -> None:
        """Reply with a line (bytes) or a tool error message (str). Only the first reply is sent."""
        if not self.reply.done():
            self.reply.set_result(self._encode_reply(reply))

    def _encode_reply(self, reply: bytes | str) -> bytes:
        if isinstance(reply, str):
            return model_messages.encode_error_response(self.request, reply, self.session.sender_meta)
        return reply

    def encode_response(self, response: RpcMessage) -> bytes:
        """Encode another response under this request's id."""
        if "result" in response:
            return model_messages.encode_result_response(self.request, response["result"], self.session.sender_meta)
        return to_line(build_response(self.request["id"], error=response.get("error")))

    def encode_server_response(self) -> bytes:
        """Return the server's original line. The result of a polled MCP task has no id, so it gets this request's."""
        assert self.response is not None
        return self.response.line if "id" in self.response.message else self.encode_response(self.response.message)

    def describe_not_started(self, reason: str, advice: str = "") -> str:
        if self.tool.key is None:
            return f"{model_messages.format_not_started(self.name, reason)} {advice}".rstrip()
        return model_messages.format_not_started_with_key(self.name, reason)

    def build_reply(self, call_result: CallResult, read_body: ReadBody) -> bytes | str:
        outcome = call_result.outcome
        if isinstance(outcome, Committed):  # the log accepted a success
            if self.has_succeeded:
                return self.encode_server_response()
            # The result came from a lookup, or from an earlier call with the same key.
            return self.encode_response({"result": read_body(outcome.payload)})
        if self.had_no_effect:
            return self.encode_server_response()
        is_duplicate = call_result.execution is None
        may_have_run = self.is_sent or is_duplicate
        if isinstance(outcome, Failed | Cancelled) or not may_have_run:
            return model_messages.format_not_started(self.name, "it was given up before it began")
        return model_messages.format_aborted(
            self.name, outcome, self._build_retry_advice(), self._describe_abort_cause()
        )

    def _build_retry_advice(self) -> AdviceInputs:
        advice_inputs = replace(
            AdviceInputs() if self.runtime_call is None else self.runtime_call.advice_inputs,
            can_undo=self.can_be_undone,
            wait_timeout_ms=int(self.tool.timeout_s * 1000),
        )
        # The server deduplicates identical calls, so a retry is safe.
        if self.is_idempotent and self.tool.key is None:
            advice_inputs = replace(advice_inputs, deduplicates_repeats=True, reruns_if_no_effect=True)
        return advice_inputs

    def _describe_abort_cause(self) -> str:
        if not self.is_sent:
            return "an earlier call with the same key was given up"
        if self.is_cancelled:
            return "it was cancelled"
        if self.has_succeeded:
            return "it came too late"
        if self.response is not None:
            error = server_errors.get_error_text(ServerResponse(self.secrets.mask(self.response.message), line=b""))
            return f"it failed ({sanitize_detail(mask_credentials(error or ''))})"
        return "its server has ended" if self.has_tool_finished else "it did not answer in time"
