"""Implements the call runtime's undo and lookup callbacks by calling other tools of the same MCP server.

For `create_issue`, the undo might call `delete_issue`. The lookup, which checks whether a call with a lost result took
effect, might call `get_issue`. Both must use the credentials of the original client's account.

The runtime passes the original call as an `Effect`, and understands these exceptions:

- `CannotUndoNow`: the undo has to wait.
- `NotCompensated`: this attempt failed.
- `PersonNeeded`: escalate to an operator.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from epochfence.calls import Calls, Effect, PersonNeeded
from epochfence.calls.tools import CannotUndoNow
from epochfence.clients import NotCompensated
from epochfence.compat.mcp_proxy.stored_state import LegacyCallJournal
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.client_environment import MASK
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence.bodies import Bodies
from epochfence.mcp_proxy.fence.lookups import Evidence, Lookup, compared_evidence, declared_evidence
from epochfence.mcp_proxy.fence.server_errors import error_of
from epochfence.mcp_proxy.fence.server_wording import control_arguments, pattern_for, with_another_name
from epochfence.mcp_proxy.fence.undo_plan import (
    NeedsPersonError,
    ToolRequest,
    Values,
    failure_of_undo,
    is_restored,
    may_be_a_notice,
    reading_after_undo,
    undo_request,
)
from epochfence.mcp_proxy.fence.undo_sessions import NoClientError
from epochfence.mcp_proxy.json_paths import MISSING, fill, paths_in, text_of
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerAnswer
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tasks import call_to_the_end
from epochfence.protocol.conventions.relations import is_undo
from epochfence.system.asyncio_compat import timeout
from epochfence.system.backoff import backoff
from epochfence.system.bounded_dict import BoundedDict

SessionFor = Callable[[str | None], Awaitable[Session]]
"""Returns a server session for the account with the given environment digest."""

_ANSWER_S = 60.0
_ASK_AGAIN_S = 15.0
_TELL_AFTER_MS = 900_000
"""After waiting this long for credentials, an undo reports failures until the call is escalated, then waits again."""
_REMEMBERED = 10_000
"""Finished requests stay tracked, so that a later `epochfence undo` can reuse their sessions."""


class NoReplyError(Exception):
    """An undo or lookup got no response. Unlike with NotCompensated, the request may still take effect."""


class WaitingUndo(NamedTuple):
    """An undo that is waiting for a client of its account, or for a sign-in. `retry_at_s` is in event loop time."""

    why: str
    is_for_sign_in: bool
    refusals: int
    until_s: float


@dataclass(slots=True)
class Sent:
    """In-memory state of a client's request, which only this daemon has. `is_started`: it was sent to the server."""

    session: Session
    is_started: bool = False
    is_awaited: bool = False
    """The proxy is still waiting for the response. With `in_doubt = "finish"`, no lookup runs meanwhile."""
    has_ended: bool = False
    """The tool returned an error that rules out later effects, so one undo is enough."""
    is_undone: bool = False
    mask: Callable[[Any], Any] = lambda value: value
    """Masks the call's secrets in undo and lookup responses."""


class Undoer:
    """Runs the undos and lookups for one server's tools."""

    def __init__(self, daemon: str, bodies: Bodies, notes: LegacyCallJournal, session_for: SessionFor) -> None:
        self._daemon = daemon
        self._bodies = bodies
        self._notes = notes
        self._session_for = session_for
        self.sent: BoundedDict[str, Sent] = BoundedDict(_REMEMBERED)
        """Keyed by the `request` field that is logged with the call's arguments."""
        self.waiting: dict[str, WaitingUndo] = {}
        """Keyed by the id of the call to undo."""

    def _values(self, effect: Effect) -> Values:
        """Load the data for the config's JSON paths: the call's arguments, old state and result."""
        values = self._bodies.whole(effect.arguments) | self._bodies.whole(effect.before)
        return values if effect.answer is None else values | {"result": self._bodies.whole(effect.answer)}

    def _needs_no_undo(self, effect: Effect, values: Values) -> bool:
        """Whether this daemon knows that the call was never sent, or is already permanently undone."""
        sent = self.sent.get(values.get("request", ""))
        if sent is not None:
            return not sent.is_started or (sent.has_ended and sent.is_undone)
        is_of_version_0_2 = "environment" not in values and values.get("by") == self._daemon
        is_rollback = is_undo(effect.run.idempotency_key)  # the key begins with the id of the compensated call
        return is_of_version_0_2 and not is_rollback and not self._notes.needs_undo(effect.call_id)

    # ---- credentials and sessions ------------------------------------------------------------------------------------

    async def can_undo(self, calls: Calls, server: ServerConfig, effect: Effect, call_id: str) -> bool:
        """Whether this daemon can send the undo now, with the credentials of the call's account.

        The daemon that made the call (`values["by"]`) has priority until the call's timeout in the log expires, which
        takes at least half an hour, because the server's data may be local to its machine.

        Raises NotCompensated if the call should be escalated instead of waiting silently.
        """
        values = self._values(effect)
        earlier = self.waiting.get(effect.call_id)
        call = calls.unfinished.calls[call_id]
        now_ms = calls.log.now_ms()
        head_start_until_ms = (call.opened_at_ms or call.aborted_at_ms or 0) + call.timeout_in_log_ms
        if values.get("by") != self._daemon and now_ms < head_start_until_ms:
            return False
        self._require_same_data(server, values)
        is_overdue = not call.is_escalated and now_ms >= (call.aborted_at_ms or now_ms) + _TELL_AFTER_MS
        if earlier is not None and asyncio.get_running_loop().time() < earlier.until_s:
            if is_overdue:  # the probe below may pass, because some servers list their tools without a token
                raise NotCompensated(earlier.why)
            return False
        try:
            if not self._needs_no_undo(effect, values):
                session = await self._session(effect, values)
                if earlier is not None and earlier.is_for_sign_in:
                    async with timeout(_ANSWER_S):
                        await session.ask("tools/list", {})
        except (NoClientError, SignInNeededError) as error:
            self._note_waiting(effect, error)
            if is_overdue:
                raise NotCompensated(str(error)) from None
            return False
        except (EpochfenceError, ServerGoneError, TimeoutError):
            # The undo will hit the same error and report it.
            pass
        return True

    def _require_same_data(self, server: ServerConfig, values: Values) -> None:
        """Raise NotCompensated for another host's call, unless `url` or `account` shows that the backend is shared."""
        # Daemon names have the form `<host>-<suffix>`.
        is_of_this_host = values.get("by", "").rpartition("-")[0] == self._daemon.rpartition("-")[0]
        if not is_of_this_host and server.url is None and server.account is None:
            raise NotCompensated("the call was made on another machine. If both reach the same data, set `account`")

    def _note_waiting(self, effect: Effect, error: EpochfenceError) -> None:
        """Record that an undo needs a client or a sign-in, backing off after each rejected token."""
        earlier = self.waiting.get(effect.call_id)
        is_for_sign_in = isinstance(error, SignInNeededError)
        refusals = 0 if earlier is None else earlier.refusals
        delay_s = backoff(refusals, 1.0, _ASK_AGAIN_S) if is_for_sign_in else 0
        until_s = asyncio.get_running_loop().time() + delay_s
        self.waiting[effect.call_id] = WaitingUndo(str(error), is_for_sign_in, refusals + is_for_sign_in, until_s)

    async def _session(self, effect: Effect, values: Values) -> Session:
        """Prefer the call's original session. If it closed or its token was rejected, use the latest credentials."""
        sent = self.sent.get(values.get("request", ""))
        if sent is not None and sent.session.is_alive and effect.call_id not in self.waiting:
            return sent.session
        if sent is not None and sent.session.account.process:
            return await self._session_for(sent.session.account.process)
        return await self._session_for(values.get("environment"))

    async def _send(self, effect: Effect, values: Values, asked: ToolRequest, *, writes: bool = False) -> ServerAnswer:
        """Call a tool with the credentials of the effect's account.

        Raises CannotUndoNow if a client or sign-in is needed, NotCompensated if the request was not sent, and
        NoReplyError if it got no response.
        """
        has_secrets = MASK in values.get("arguments", {}).values()
        if has_secrets and MASK in str(asked.arguments):
            raise PersonNeeded(f"{asked.tool} needs a value that was masked as a secret")
        try:
            session = await self._session(effect, values)
            if writes:
                # Starting the server can take a minute, so confirm that the undo is still allowed.
                await effect.check_last()
            async with timeout(_ANSWER_S):
                answer = await call_to_the_end(session, *asked)
        except (NoClientError, SignInNeededError) as error:
            self._note_waiting(effect, error)
            raise CannotUndoNow from None
        except (TimeoutError, ServerGoneError):
            raise NoReplyError(f"{asked.tool} did not answer") from None
        except EpochfenceError as error:
            raise NotCompensated(f"{asked.tool} could not be called: {error}") from None
        sent = self.sent.get(values.get("request", "")) or Sent(session)
        if self.waiting.pop(effect.call_id, None) is not None:
            sent.session = session  # the call's own session has ended, or its token was refused
        return ServerAnswer(sent.mask(answer.message), b"")

    # ---- undo and lookup --------------------------------------------------------------------------------------------

    async def undo(self, tool: ToolConfig, effect: Effect) -> None:
        """Remove the call's effect. Raises PersonNeeded, NotCompensated and the errors of `_call_tool`."""
        values = self._values(effect)
        if self._needs_no_undo(effect, values):
            return
        try:
            request = undo_request(tool, values)
        except NeedsPersonError as error:
            raise PersonNeeded(str(error)) from None
        if request is None:
            return
        if may_be_a_notice(tool, values):
            await self._require_a_value(tool, effect, values)
        failure = failure_of_undo(tool, await self._send(effect, values, request, writes=True))
        reading = reading_after_undo(tool, values)
        if reading is not None:
            is_back = is_restored(tool, values, await self._send(effect, values, reading))
            if is_back:
                # The observed state overrides the undo's own error.
                failure = None
            elif is_back is not None:
                failure = failure or f"it is done, but {reading.tool} still shows the change"
        if failure is not None:
            raise NotCompensated(f"{request.tool} said: {failure}")
        if (sent := self.sent.get(values.get("request", ""))) is not None:
            sent.is_undone = True

    async def _require_a_value(self, tool: ToolConfig, effect: Effect, values: Values) -> None:
        """Raise PersonNeeded if the "old value" is just what the `before` tool returns for a nonexistent object."""
        before_arguments = fill(tool.before_arguments, values)
        made_up = None
        if before_arguments is not MISSING:
            made_up = with_another_name(before_arguments, list(before_arguments))
        if tool.before is not None and made_up is not None:
            answer = await self._send(effect, values, ToolRequest(tool.before, made_up))
            notice = pattern_for(text_of(answer.result), made_up, any_number=False)
            if notice and error_of(answer) is None and matches(notice, text_of(values["before"]), whole=True):
                raise PersonNeeded(f"{tool.before} has found nothing, and the config has no `before_absent`")

    async def lookup(self, server: ServerConfig, tool: ToolConfig, effect: Effect) -> bytes | None:
        """Return the lookup's encoded result if the effect exists, or None if not. Raise if it is inconclusive."""
        assert tool.lookup is not None
        values = self._values(effect)
        sent = self.sent.get(values.get("request", ""))
        if self._needs_no_undo(effect, values) or (sent is not None and sent.is_awaited and tool.in_doubt == "finish"):
            return None
        self._require_same_data(server, values)
        arguments = fill(tool.lookup_arguments, values)
        if arguments is MISSING:
            raise PersonNeeded(f"{tool.lookup} needs a value that the call did not have")
        try:
            answer = await self._send(effect, values, ToolRequest(tool.lookup, arguments))
            evidence = await self._weigh(tool, effect, values, Lookup(arguments, answer))
        except CannotUndoNow:
            if tool.in_doubt == "undo":
                raise
            # The runtime retries the lookup with backoff.
            raise NotCompensated(self.waiting[effect.call_id].why) from None
        if evidence is Evidence.ABSENT:
            return None
        if (error := error_of(answer)) is not None:
            raise NotCompensated(f"{tool.lookup} said: {error}")
        if evidence is Evidence.UNKNOWN:
            raise PersonNeeded(f"it is not clear whether {tool.lookup} has found the effect: see `lookup_absent`")
        body = await self._bodies.for_log(answer.result)
        await self._bodies.note_call(effect.call_id, body)
        return body

    async def _weigh(self, tool: ToolConfig, effect: Effect, values: Values, lookup: Lookup) -> Evidence:
        """Classify by `lookup_absent` if possible, or else by comparison with a control lookup of a random name."""
        assert tool.lookup is not None
        if (declared := declared_evidence(tool.lookup_absent, lookup)) is not None:
            return declared
        from_call = [name for name, template in tool.lookup_arguments.items() if any(paths_in(template))]
        made_up = control_arguments(lookup.arguments, from_call[-1:])
        control = None
        if made_up is not None:
            control = Lookup(made_up, await self._send(effect, values, ToolRequest(tool.lookup, made_up)))
        return compared_evidence(lookup, control, matches_config=tool.lookup_absent is not None)
