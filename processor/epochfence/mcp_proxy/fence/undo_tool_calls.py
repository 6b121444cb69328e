"""Undoes an aborted MCP tool call by calling another tool of the same server, with the same account's credentials.

If `create_issue` timed out, the call runtime passes that call, as an `Effect`, to `McpUndoer.undo`, which calls
`delete_issue`. A tool that overwrites data has a `before` tool, which read the old state for the undo to write back.

Exceptions tell the runtime how to go on:

- `CannotUndoNow`: wait until credentials are available.
- `NotCompensated`: this attempt failed, so retry.
- `PersonNeeded`: escalate the call to an operator.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from epochfence.calls import Effect, PersonNeeded
from epochfence.calls.tools import CannotUndoNow
from epochfence.clients import NotCompensated
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.client_environment import MASK
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import not_found_patterns, undo_plan
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.server_errors import get_error_text
from epochfence.mcp_proxy.fence.undo_plan import CallValues, NeedsPersonError, ToolRequest, get_undo_error
from epochfence.mcp_proxy.fence.undo_sessions import NoClientError
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, get_result_text
from epochfence.mcp_proxy.legacy.stored_state import LegacyCallJournal
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tasks import call_tool_and_wait
from epochfence.protocol.conventions.relations import is_undo
from epochfence.system.asyncio_compat import timeout
from epochfence.system.backoff import backoff_delay
from epochfence.system.bounded_dict import BoundedDict

UndoSessionProvider = Callable[[str | None], Awaitable[Session]]
"""Returns a server session for the account whose credentials have the given digest."""

RESPONSE_TIMEOUT_S = 60.0
_MAX_AUTH_BACKOFF_S = 15.0
_MAX_TRACKED_REQUESTS = 10_000
"""Finished requests stay tracked, so that a later `epochfence undo` can reuse their sessions."""


class NoReplyError(Exception):
    """An undo or lookup got no response. Unlike with NotCompensated, the request may still take effect."""


class WaitingUndo(NamedTuple):
    """An undo that is waiting for a client of its account, or for a sign-in. `retry_at_s` is in event loop time."""

    reason: str
    needs_sign_in: bool
    auth_failures: int
    retry_at_s: float


@dataclass(slots=True)
class LocalRequestState:
    """What only this daemon knows about a request. The log does not record it."""

    session: Session
    is_sent: bool = False
    is_awaited: bool = False
    """The proxy is still waiting for the response."""
    has_final_error: bool = False
    """The tool returned an error that rules out later effects, so one undo is enough."""
    is_undone: bool = False
    mask: Callable[[Any], Any] = lambda value: value
    """Masks the call's secrets in undo and lookup responses."""


class McpUndoer:
    def __init__(
        self,
        daemon_name: str,
        body_store: BodyStore,
        legacy_journal: LegacyCallJournal,
        get_undo_session: UndoSessionProvider,
    ) -> None:
        self.daemon_name = daemon_name
        self.body_store = body_store
        self._legacy_journal = legacy_journal
        self._get_undo_session = get_undo_session
        self.request_states: BoundedDict[str, LocalRequestState] = BoundedDict(_MAX_TRACKED_REQUESTS)
        self.waiting: dict[str, WaitingUndo] = {}
        """Keyed by the id of the call to undo."""

    async def undo(self, tool: ToolConfig, effect: Effect) -> None:
        """Remove the call's effect. Raises PersonNeeded, NotCompensated and the errors of `call_tool`."""
        values = self.load_values(effect)
        if self.needs_no_undo(effect, values):
            return
        try:
            request = undo_plan.build_undo_request(tool, values)
        except NeedsPersonError as error:
            raise PersonNeeded(str(error)) from None
        if request is None:  # the call changed nothing
            return
        # A `before` tool may return "No such file" as an ordinary result, which must not be written back as content.
        if undo_plan.may_restore_not_found_text(tool, values):
            await self._validate_old_value(tool, effect, values)
        failure = get_undo_error(tool, await self.call_tool(effect, values, request, is_write=True))
        verification = undo_plan.build_verification_request(tool, values)
        if verification is not None:
            was_restored = undo_plan.is_restored(tool, values, await self.call_tool(effect, values, verification))
            if was_restored:
                # The observed state overrides the undo's own error.
                failure = None
            elif was_restored is not None:  # None: inconclusive
                failure = failure or f"it is done, but {verification.tool} still shows the change"
        if failure is not None:
            raise NotCompensated(f"{request.tool} said: {failure}")
        if (state := self.find_request_state(values)) is not None:
            state.is_undone = True

    async def _validate_old_value(self, tool: ToolConfig, effect: Effect, values: CallValues) -> None:
        """Raise PersonNeeded if the "old value" is just what the `before` tool returns for a nonexistent object."""
        before_arguments = fill_template(tool.before_arguments, values)
        if tool.before is None or before_arguments is MISSING:
            return
        fake_arguments = not_found_patterns.randomize_identifier(before_arguments, list(before_arguments))
        if fake_arguments is None:
            return
        response = await self.call_tool(effect, values, ToolRequest(tool.before, fake_arguments))
        not_found_text = get_result_text(response.result)
        pattern = not_found_patterns.build_message_pattern(not_found_text, fake_arguments, any_number=False)
        old_text = get_result_text(values["before"])
        if pattern and get_error_text(response) is None and matches(pattern, old_text, fullmatch=True):
            raise PersonNeeded(f"{tool.before} has found nothing, and the config has no `before_absent`")

    def load_values(self, effect: Effect) -> CallValues:
        """Load the call's `arguments`, old state (`before`) and `result`, to which the config's JSON paths refer.

        The values also name the daemon that made the call (`by`), its id for the `request`, and a digest of the
        client's credentials (`environment`).
        """
        values = self.body_store.decode(effect.arguments) | self.body_store.decode(effect.before)
        return values if effect.answer is None else values | {"result": self.body_store.decode(effect.answer)}

    def find_request_state(self, values: CallValues) -> LocalRequestState | None:
        return self.request_states.get(values.get("request", ""))

    def needs_no_undo(self, effect: Effect, values: CallValues) -> bool:
        """Whether this daemon knows that the call was never sent, or is already permanently undone."""
        state = self.find_request_state(values)
        if state is not None:
            return not state.is_sent or (state.has_final_error and state.is_undone)
        return self._legacy_needs_no_undo(effect, values)

    def require_same_backend(self, server: ServerConfig, values: CallValues) -> None:
        """Raise NotCompensated for another host's call, unless `url` or `account` shows that the backend is shared."""
        # Daemon names have the form `<host>-<suffix>`.
        is_same_host = values.get("by", "").rpartition("-")[0] == self.daemon_name.rpartition("-")[0]
        if not is_same_host and server.url is None and server.account is None:
            raise NotCompensated("the call was made on another machine. If both reach the same data, set `account`")

    def record_waiting(self, effect: Effect, error: EpochfenceError) -> None:
        waiting = self.waiting.get(effect.call_id)
        needs_sign_in = isinstance(error, SignInNeededError)
        auth_failures = 0 if waiting is None else waiting.auth_failures
        retry_at_s = asyncio.get_running_loop().time()
        if needs_sign_in:
            retry_at_s += backoff_delay(auth_failures, 1.0, _MAX_AUTH_BACKOFF_S)
            auth_failures += 1
        self.waiting[effect.call_id] = WaitingUndo(str(error), needs_sign_in, auth_failures, retry_at_s)

    async def get_session(self, effect: Effect, values: CallValues) -> Session:
        """Prefer the call's original session. If it closed or its token was rejected, use the latest credentials."""
        state = self.find_request_state(values)
        if state is not None and state.session.is_server_alive and effect.call_id not in self.waiting:
            return state.session
        if state is not None and state.session.account.exact_digest:  # a more exact digest than the logged one
            return await self._get_undo_session(state.session.account.exact_digest)
        logged_digest = values.get("environment")
        return await self._get_undo_session(logged_digest)

    async def call_tool(
        self, effect: Effect, values: CallValues, request: ToolRequest, *, is_write: bool = False
    ) -> ServerResponse:
        """Call a tool with the credentials of the effect's account.

        Raises CannotUndoNow if a client or sign-in is needed, NotCompensated if the request was not sent, and
        NoReplyError if it got no response.
        """
        has_secrets = MASK in values.get("arguments", {}).values()
        if has_secrets and MASK in str(request.arguments):
            raise PersonNeeded(f"{request.tool} needs a value that was masked as a secret")
        try:
            session = await self.get_session(effect, values)
            if is_write:
                # Starting the server can take a minute, so confirm that the undo is still allowed.
                await effect.check_last()
            async with timeout(RESPONSE_TIMEOUT_S):
                response = await call_tool_and_wait(session, *request)
        except (NoClientError, SignInNeededError) as error:
            self.record_waiting(effect, error)
            raise CannotUndoNow from None
        except (TimeoutError, ServerGoneError):
            raise NoReplyError(f"{request.tool} did not answer") from None
        except EpochfenceError as error:
            raise NotCompensated(f"{request.tool} could not be called: {error}") from None
        state = self.find_request_state(values) or LocalRequestState(session)
        if self.waiting.pop(effect.call_id, None) is not None:
            state.session = session  # the call's own session has ended, or its token was rejected
        return ServerResponse(state.mask(response.message), line=b"")

    def _legacy_needs_no_undo(self, effect: Effect, values: CallValues) -> bool:
        """For an aborted call that this daemon made under an older release, consult that release's journal."""
        is_legacy_call = "environment" not in values and values.get("by") == self.daemon_name
        is_rollback = is_undo(effect.run.idempotency_key)  # the call succeeded, and is being undone on request
        return is_legacy_call and not is_rollback and not self._legacy_journal.needs_undo(effect.call_id)
