"""The base class for one MCP `tools/call` request to a fenced tool.

The call runtime opens the call in the log and invokes `execute`, which forwards the request to the server. Once the log
has decided the outcome, `build_reply` and `send_reply` respond to the client. A *line* is an encoded JSON-RPC message.

The subclasses differ in what happens when the client stops waiting: an `UndoableCall` is aborted and undone, while a
`FinishingCall` runs to completion.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from typing import Any

from epochfence.calls import Ended, Identity, RunningCall
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.lifecycle import Call
from epochfence.calls.run_state import Run
from epochfence.clients import Cancelled, Committed, Failed, NoEffect
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import model_messages, server_errors
from epochfence.mcp_proxy.fence.bodies import Bodies
from epochfence.mcp_proxy.fence.secret_masking import Secrets
from epochfence.mcp_proxy.fence.undo_plan import NeedsPersonError, Values, old_state, undo_for
from epochfence.mcp_proxy.fence.undo_tool_calls import Sent
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import Message, ServerAnswer, object_in, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.protocol.conventions.remarks import bounded
from epochfence.text.secret_masking import without_credentials

DECISION_S = 10
"""How long a client waits for the log's decision on a call whose tool has started."""

ReadBody = Callable[[bytes | None], dict[str, Any]]
"""Decodes arguments or a result from the log, including those that were spilled to a file."""


class ToolError(Exception):
    """The tool returned an error, but may have had an effect."""


class ProxiedCall(ABC):
    """A request to a fenced tool. `line` is the raw form of `request`."""

    def __init__(self, session: Session, request: Message, line: bytes, tool: ToolConfig, server: ServerConfig) -> None:
        self.session = session
        self.request = request
        self.line = line
        self.tool = tool
        self.server = server
        self.name: str = request["params"]["name"]
        self.arguments = object_in(request["params"], "arguments")
        self.meta = object_in(request["params"], "_meta")
        self.identity = Identity()
        """Used unless the tool has a deduplication key."""
        self.sent = Sent(session)
        loop = asyncio.get_running_loop()
        self.reply: asyncio.Future[bytes | None] = loop.create_future()
        """Resolves to the line for the client, or to None if the fence has nothing to send."""
        self.waiting_ended: asyncio.Future[None] = loop.create_future()
        """Resolves when the proxy stops waiting for the response, after which the server may be shut down."""
        self.run: Run | None = None
        """None until the request is sent to the server."""
        self.answer: ServerAnswer | None = None
        self.payload: bytes | None = None
        """The result or refusal, encoded for the log."""
        self.has_tool_ended = False
        """Whether the server has responded or exited."""
        self.is_cancelled = False
        self.is_reading_old_state = False
        self.in_core: Call | None = None
        self.resources: list[str] = []
        self.targets: list[bytes] = []
        """Digests of the undo request. Calls that share one do not run concurrently."""
        self.bodies: list[bytes] = []
        """The arguments, then the old state (if any), encoded for the log."""
        self._old_state: Values = {}

    @cached_property
    def secrets(self) -> Secrets:
        """The masker for this call's secrets. Access it only after the session has loaded the tool's schema."""
        return Secrets(self.server, self.tool, self.session.tools.get(self.name), self.arguments)

    @abstractmethod
    async def _ask_server(self, run: Run) -> ServerAnswer:
        """Send the request, and return the server's final response. Raises ServerGoneError."""

    @abstractmethod
    def cancel(self, cancellation: Message | None) -> None:
        """Handle the client's cancellation message, or its disconnect if `cancellation` is None."""

    def conflicts_with(self, other: "ProxiedCall") -> bool:
        return not {*self.resources, *self.targets}.isdisjoint([*other.resources, *other.targets])

    async def read_old_state(self) -> Values:
        """Read the data that this call will overwrite, using the configured `before` tool."""
        self.is_reading_old_state = True
        self._old_state = await old_state(self.session, self.tool, self.arguments, self.meta)
        self.is_reading_old_state = False
        return dict(self.secrets.mask(self._old_state))

    async def execute(self, bodies: Bodies, running: RunningCall) -> bytes:
        """Run the tool, and return its result encoded for the log.

        Raises NoEffect if the tool did nothing, and ToolError or ServerGoneError if its effect is in doubt.
        """
        if self.reply.done():  # the client has cancelled the call, or was told that nothing was done
            raise NoEffect
        self.run = running.run
        self.sent.is_started = self.sent.is_awaited = True
        try:
            self.answer = await self._ask_server(running.run)
        finally:
            self.has_tool_ended = True
            self._end_waiting()
        stored = ServerAnswer(self.secrets.mask(self.answer.message), b"")
        error = server_errors.error_of(stored)
        if self.had_no_effect:
            # The message may contain a lone surrogate.
            self.payload = None if error is None else error.encode(errors="replace")
            raise NoEffect(self.payload)
        if error is not None:
            may_still_land = "error" in self.answer.message or matches(self.tool.doubtful, error, if_slow=True)
            self.sent.has_ended = not may_still_land and not server_errors.is_timeout(self.answer, self.arguments)
            raise ToolError
        self.payload = await bodies.for_log(stored.result)
        return self.payload

    def _end_waiting(self) -> None:
        self.sent.is_awaited = False
        if not self.waiting_ended.done():
            self.waiting_ended.set_result(None)

    @property
    def had_no_effect(self) -> bool:
        """Whether the server's response shows that the call did nothing."""
        if self.answer is None:
            return False
        return server_errors.had_no_effect(self.answer, self.tool, self.name, self.arguments)

    @property
    def has_succeeded(self) -> bool:
        """Whether the server reported success. The log may still reject the result as late."""
        return self.answer is not None and server_errors.error_of(self.answer) is None and not self.had_no_effect

    @property
    def can_be_undone(self) -> bool:
        """False if it is already certain that aborting the call would escalate it to an operator."""
        if self.run is None:
            return self.tool.has_undo
        if self.run.shares_uuid:
            return False
        try:
            undo_for(self.tool, {"arguments": self.arguments, **self._old_state})
        except NeedsPersonError:
            return False
        is_result_lost = self.has_tool_ended and not self.has_succeeded
        return not (is_result_lost and self.tool.needs_result and self.tool.lookup is None)

    def tell(self, reply: bytes | str) -> None:
        """Reply with a line (bytes) or a tool error message (str). Only the first reply is sent."""
        if not self.reply.done():
            self.reply.set_result(self._as_line(reply))

    def _as_line(self, reply: bytes | str) -> bytes:
        return (
            model_messages.refusal(self.request, reply, self.session.sender_meta) if isinstance(reply, str) else reply
        )

    def line_for(self, answer: Message) -> bytes:
        """Encode another request's response, or a task's result, under this request's id."""
        if "result" in answer:
            return model_messages.result_line(self.request, answer["result"], self.session.sender_meta)
        return to_line({"jsonrpc": "2.0", "id": self.request["id"], "error": answer.get("error")})

    def servers_line(self) -> bytes:
        """Return the server's original line. A task's result has no id, so it is re-encoded with this request's."""
        assert self.answer is not None
        return self.answer.line if "id" in self.answer.message else self.line_for(self.answer.message)

    def not_started(self, why: str, advice: str = "") -> str:
        if self.tool.key is None:
            return f"{model_messages.nothing_done(self.name, why)} {advice}".rstrip()
        return model_messages.perhaps_by_another(self.name, why)

    def reply_for(self, ended: Ended, read_body: ReadBody) -> bytes | str:
        """Convert the log's outcome into an argument for `send_reply`."""
        outcome = ended.outcome
        if isinstance(outcome, Committed):
            if self.has_succeeded:
                return self.servers_line()
            # The result came from a lookup, or from an earlier call with the same key.
            return self.line_for({"result": read_body(outcome.payload)})
        if self.had_no_effect:
            return self.servers_line()
        if isinstance(outcome, Failed | Cancelled) or (self.run is None and ended.run is not None):
            return model_messages.nothing_done(self.name, "it was given up before it began")
        facts = replace(
            AdviceInputs() if self.in_core is None else self.in_core.advice_inputs,
            can_undo=self.can_be_undone,
            wait_timeout_ms=int(self.tool.timeout_s * 1000),
        )
        listed = self.session.tools.get(self.name)
        # The server deduplicates identical calls, so a retry is safe.
        if listed is not None and listed.is_idempotent and self.tool.key is None:
            facts = replace(facts, deduplicates_repeats=True, reruns_if_no_effect=True)
        return model_messages.given_up(self.name, outcome, facts, self._why_it_does_not_count())

    def _why_it_does_not_count(self) -> str:
        if self.run is None:
            return "an earlier call with the same key was given up"
        if self.is_cancelled:
            return "it was cancelled"
        if self.has_succeeded:
            return "it came too late"
        if self.answer is not None:
            error = server_errors.error_of(ServerAnswer(self.secrets.mask(self.answer.message), b""))
            return f"it failed ({bounded(without_credentials(error or ''))})"
        if self.has_tool_ended:
            return "its server has ended"
        return "it did not answer in time"
