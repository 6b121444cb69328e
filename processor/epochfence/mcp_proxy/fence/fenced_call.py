"""One client's request for a fenced tool. It runs the tool for the core, and holds the line that the client gets.

The two kinds of calls differ in what happens when the client waits no longer: an `UndoableCall` is given up and undone,
and a `FinishingCall` runs to its end.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from typing import Any

from epochfence.calls import Ended, Identity, RunningCall
from epochfence.calls.advice.rules import CallFacts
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
"""The longest time for which a client waits for the log's decision about a call whose tool has started."""

ReadBody = Callable[[bytes | None], dict[str, Any]]
"""Returns the whole of a body in the log, also if it is stored in a file."""


class ToolError(Exception):
    """The tool has answered with an error. It may have had an effect."""


class ProxiedCall(ABC):
    """A request for a fenced tool. `line` is the request as it was sent."""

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
        """Its identity if it has no key."""
        self.sent = Sent(session)
        loop = asyncio.get_running_loop()
        self.reply: asyncio.Future[bytes | None] = loop.create_future()
        """The line for the client. None if the fence sends it none."""
        self.waiting_ended: asyncio.Future[None] = loop.create_future()
        """Done when the fence waits for the server no longer, and so the server may end."""
        self.run: Run | None = None
        """Set when the server gets the request."""
        self.answer: ServerAnswer | None = None
        self.payload: bytes | None = None
        """The answer or the refusal, as the log gets it."""
        self.has_tool_ended = False
        """Whether the server has answered or has ended."""
        self.is_cancelled = False
        self.is_reading_old_state = False
        self.in_core: Call | None = None
        self.resources: list[str] = []
        self.targets: list[bytes] = []
        """Digests of its undo. It does not run beside another call with one of them."""
        self.bodies: list[bytes] = []
        """Its arguments and its old state, as the log gets them."""
        self._old_state: Values = {}

    @cached_property
    def secrets(self) -> Secrets:
        """The values that must not be stored. Ask for them only after the session has the tool's schema."""
        return Secrets(self.server, self.tool, self.session.tools.get(self.name), self.arguments)

    @abstractmethod
    async def _ask_server(self, run: Run) -> ServerAnswer:
        """Send the request to the server, and return its final answer. Raises ServerGoneError."""

    @abstractmethod
    def cancel(self, cancellation: Message | None) -> None:
        """The client waits no longer. `cancellation` is its message, or None if the client has gone."""

    def conflicts_with(self, other: "ProxiedCall") -> bool:
        """Whether two calls cannot run at the same time, because they have a resource or a target in common."""
        return not {*self.resources, *self.targets}.isdisjoint([*other.resources, *other.targets])

    # ---- the tool ---------------------------------------------------------------------------------------------------

    async def read_old_state(self) -> Values:
        """Call the tool `before`, and return the values of its answer."""
        self.is_reading_old_state = True
        self._old_state = await old_state(self.session, self.tool, self.arguments, self.meta)
        self.is_reading_old_state = False
        return dict(self.secrets.mask(self._old_state))

    async def execute(self, bodies: Bodies, running: RunningCall) -> bytes:
        """Run the tool for the core. Returns its answer as the log gets it.

        Raises NoEffect if the tool did nothing. Raises ToolError or ServerGoneError if its effect is in doubt.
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
            self.payload = None if error is None else error.encode(errors="replace")  # it may have half a character
            raise NoEffect(self.payload)
        if error is not None:
            may_still_land = "error" in self.answer.message or matches(self.tool.doubtful, error, if_slow=True)
            self.sent.has_ended = not may_still_land and not server_errors.is_timeout(self.answer, self.arguments)
            raise ToolError
        self.payload = await bodies.for_log(stored.result)
        return self.payload

    def _end_waiting(self) -> None:
        """Note that the fence waits for the server's answer no longer. The server may be ended from now on."""
        self.sent.is_awaited = False
        if not self.waiting_ended.done():
            self.waiting_ended.set_result(None)

    @property
    def had_no_effect(self) -> bool:
        """Whether the server has answered that the call did nothing."""
        if self.answer is None:
            return False
        return server_errors.had_no_effect(self.answer, self.tool, self.name, self.arguments)

    @property
    def has_succeeded(self) -> bool:
        """Whether the server has answered with a success. The log may still reject it as too late."""
        return self.answer is not None and server_errors.error_of(self.answer) is None and not self.had_no_effect

    @property
    def can_be_undone(self) -> bool:
        """False if it is known already that the call will be escalated."""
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

    # ---- the client's answer ----------------------------------------------------------------------------------------

    def tell(self, reply: bytes | str) -> None:
        """Give the client a line, or an error with this text. A client that has its answer already gets nothing."""
        if not self.reply.done():
            self.reply.set_result(self._as_line(reply))

    def _as_line(self, reply: bytes | str) -> bytes:
        """The line for the client. A text becomes an error result of the tool, and a line stays as it is."""
        return (
            model_messages.refusal(self.request, reply, self.session.sender_meta) if isinstance(reply, str) else reply
        )

    def line_for(self, answer: Message) -> bytes:
        """The answer of another request, or the end of a task, as the answer to this request."""
        if "result" in answer:
            return model_messages.result_line(self.request, answer["result"], self.session.sender_meta)
        return to_line({"jsonrpc": "2.0", "id": self.request["id"], "error": answer.get("error")})

    def servers_line(self) -> bytes:
        """The server's answer for the client. The end of a task has no id, so it gets the id of this request."""
        assert self.answer is not None
        return self.answer.line if "id" in self.answer.message else self.line_for(self.answer.message)

    def not_started(self, why: str, advice: str = "") -> str:
        """The text if this request has not reached the server."""
        if self.tool.key is None:
            return f"{model_messages.nothing_done(self.name, why)} {advice}".rstrip()
        return model_messages.perhaps_by_another(self.name, why)

    def reply_for(self, ended: Ended, read_body: ReadBody) -> bytes | str:
        """The line or the text for the call's outcome in the log."""
        outcome = ended.outcome
        if isinstance(outcome, Committed):
            if self.has_succeeded:
                return self.servers_line()
            return self.line_for({"result": read_body(outcome.payload)})  # of a lookup, or of a call with the same key
        if self.had_no_effect:
            return self.servers_line()
        if isinstance(outcome, Failed | Cancelled) or (self.run is None and ended.run is not None):
            return model_messages.nothing_done(self.name, "it was given up before it began")
        facts = replace(
            CallFacts() if self.in_core is None else self.in_core.facts,
            can_undo=self.can_be_undone,
            wait_timeout_ms=int(self.tool.timeout_s * 1000),
        )
        listed = self.session.tools.get(self.name)
        if listed is not None and listed.is_idempotent and self.tool.key is None:  # the server joins equal calls
            facts = replace(facts, joins_equal_call=True, reruns_if_absent=True)
        return model_messages.given_up(self.name, outcome, facts, self._why_it_does_not_count())

    def _why_it_does_not_count(self) -> str:
        """The reason, in words for the model, why the log has not accepted a success of this call."""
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
