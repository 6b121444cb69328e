"""Undoes an aborted MCP tool call by calling another tool of the same server, with the same account's credentials.

If `create_issue` timed out, the call runtime passes that call, as an `Effect`, to `McpUndoer.undo`, which calls
`delete_issue`. A tool that overwrites data has a `before` tool, which read the old state for the undo to write back.
The runtime also asks whether the undo can be sent yet (`poll_undo_readiness`), and whether a call that has no result
took effect (`look_up_effect`).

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
from epochfence.calls.runtime import CallRuntime
from epochfence.calls.tools import CannotUndoNow
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients import NotCompensated
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.client_environment import MASK
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import not_found_patterns, undo_plan
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.lookups import Evidence, LookupExchange, classify_by_config, classify_by_control
from epochfence.mcp_proxy.fence.server_errors import get_error_text
from epochfence.mcp_proxy.fence.undo_plan import CallValues, NeedsPersonError, ToolRequest, get_undo_error
from epochfence.mcp_proxy.fence.undo_sessions import NoClientError
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, get_result_text, iter_paths
from epochfence.mcp_proxy.legacy.stored_state import LegacyCallJournal
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tasks import call_tool_and_wait
from epochfence.protocol.conventions.relations import is_undo
from epochfence.system.asyncio_compat import timeout
from epochfence.system.backoff import backoff_delay
from epochfence.system.bounded_dict import BoundedDict

UndoSessionProvider = Callable[[str | None], Awaitable[Session]]
"""Returns a server session for the account whose credentials have the given digest."""

_RESPONSE_TIMEOUT_S = 60.0
_MAX_AUTH_BACKOFF_S = 15.0
_ESCALATE_AFTER_MS = 900_000
"""Nobody would notice an undo waiting for credentials, so after this long each poll counts as a failed attempt.
Enough failures escalate the call to an operator, after which polling continues quietly."""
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
    awaits_response: bool = False
    has_final_error: bool = False
    """The tool returned an error that rules out later effects, so one undo is enough."""
    is_undone: bool = False
    mask: Callable[[Any], Any] = lambda value: value
    """Masks the call's secrets in undo and lookup responses."""


def build_sender_fields(daemon_name: str, tracking_id: str, account: Account) -> CallValues:
    """Return the fields that are logged beside a call's arguments, so that its undo can tell who made it."""
    return {
        "by": daemon_name,
        "request": tracking_id,  # the key in `McpUndoer.request_states`
        "account": account.credentials_digest,
        "environment": account.account_digest,  # credentials plus settings, by which an undo finds its session
    }


def _may_take_over(call: UnfinishedCall, now_ms: int) -> bool:
    """The daemon that made a call goes first, until the logged timeout: the data may be local to its machine."""
    return now_ms >= (call.opened_at_ms or call.aborted_at_ms or 0) + call.timeout_in_log_ms


class McpUndoer:
    def __init__(
        self,
        daemon_name: str,
        body_store: BodyStore,
        legacy_journal: LegacyCallJournal,
        get_undo_session: UndoSessionProvider,
    ) -> None:
        self._daemon_name = daemon_name
        self._body_store = body_store
        self._legacy_journal = legacy_journal
        self._get_undo_session = get_undo_session
        self.request_states: BoundedDict[str, LocalRequestState] = BoundedDict(_MAX_TRACKED_REQUESTS)
        self.awaiting_credentials: dict[str, WaitingUndo] = {}
        """Keyed by the id of the call to undo."""

    async def undo(self, tool: ToolConfig, effect: Effect) -> None:
        """Remove the call's effect. Raises PersonNeeded, NotCompensated and the errors of `_call_tool`."""
        values = self._load_values(effect)
        if self._needs_no_undo(effect, values):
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
        failure = get_undo_error(tool, await self._call_tool(effect, values, request, is_write=True))
        verification = undo_plan.build_verification_request(tool, values)
        if verification is not None:
            was_restored = undo_plan.is_restored(tool, values, await self._call_tool(effect, values, verification))
            if was_restored:
                # The observed state overrides the undo's own error.
                failure = None
            elif was_restored is not None:  # None: inconclusive
                failure = failure or f"it is done, but {verification.tool} still shows the change"
        if failure is not None:
            raise NotCompensated(f"{request.tool} said: {failure}")
        if (state := self._find_request_state(values)) is not None:
            state.is_undone = True

    async def _validate_old_value(self, tool: ToolConfig, effect: Effect, values: CallValues) -> None:
        """Raise PersonNeeded if the "old value" is just what the `before` tool returns for a nonexistent object."""
        before_arguments = fill_template(tool.before_arguments, values)
        if tool.before is None or before_arguments is MISSING:
            return
        fake_arguments = not_found_patterns.randomize_identifier(before_arguments, list(before_arguments))
        if fake_arguments is None:
            return
        response = await self._call_tool(effect, values, ToolRequest(tool.before, fake_arguments))
        not_found_text = get_result_text(response.result)
        pattern = not_found_patterns.build_message_pattern(not_found_text, fake_arguments, any_number=False)
        old_text = get_result_text(values["before"])
        if pattern and get_error_text(response) is None and matches(pattern, old_text, fullmatch=True):
            raise PersonNeeded(f"{tool.before} has found nothing, and the config has no `before_absent`")

    async def look_up_effect(self, server: ServerConfig, tool: ToolConfig, effect: Effect) -> bytes | None:
        """Return the lookup's encoded result if the effect exists, or None if no effect is known so far.

        If `create_issue` timed out, `get_issue` may find the issue. With `in_doubt = "undo"` the runtime then deletes
        it. With "finish" the issue stays, and the lookup's result stands in for the lost one.
        """
        assert tool.lookup is not None
        values = self._load_values(effect)
        state = self._find_request_state(values)
        if self._needs_no_undo(effect, values):  # never sent, or already undone
            return None
        if tool.in_doubt == "finish" and state is not None and state.awaits_response:
            return None  # the server's own response may still come, and a lookup's result must not replace it
        self._require_same_backend(server, values)
        arguments = fill_template(tool.lookup_arguments, values)
        if arguments is MISSING:
            raise PersonNeeded(f"{tool.lookup} needs a value that the call did not have")
        try:
            response = await self._call_tool(effect, values, ToolRequest(tool.lookup, arguments))
            evidence = await self._classify_lookup(tool, effect, values, LookupExchange(arguments, response))
        except CannotUndoNow:
            if tool.in_doubt == "undo":
                raise
            # With "finish", report a failed attempt, so that the runtime retries the lookup with backoff.
            raise NotCompensated(self.awaiting_credentials[effect.call_id].reason) from None
        if evidence is Evidence.ABSENT:
            return None
        if (error := get_error_text(response)) is not None:
            raise NotCompensated(f"{tool.lookup} said: {error}")
        if evidence is Evidence.UNKNOWN:
            raise PersonNeeded(f"it is not clear whether {tool.lookup} has found the effect: see `lookup_absent`")
        body = await self._body_store.encode(response.result)
        await self._body_store.add_references(effect.call_id, body)
        return body

    async def _classify_lookup(
        self, tool: ToolConfig, effect: Effect, values: CallValues, lookup: LookupExchange
    ) -> Evidence:
        """Classify by the configured not-found pattern (`lookup_absent`), or compare with a lookup of a random name."""
        assert tool.lookup is not None
        if (evidence := classify_by_config(tool.lookup_absent, lookup)) is not None:
            return evidence
        # Of the parameters that are filled from the call, take the last to name the object, as in (repo, title).
        id_parameters = [name for name, template in tool.lookup_arguments.items() if any(iter_paths(template))]
        fake_arguments = not_found_patterns.build_control_arguments(lookup.arguments, id_parameters[-1:])
        control = None
        if fake_arguments is not None:
            response = await self._call_tool(effect, values, ToolRequest(tool.lookup, fake_arguments))
            control = LookupExchange(fake_arguments, response)
        return classify_by_control(lookup, control, matches_absent_pattern=tool.lookup_absent is not None)

    async def poll_undo_readiness(
        self, runtime: CallRuntime, server: ServerConfig, effect: Effect, open_call_id: str
    ) -> bool:
        """Return whether the undo of `effect` can be sent now, or raise NotCompensated to report a failed attempt.

        `open_call_id` is normally `effect.call_id`. But a successful call is already closed, so its rollback is logged
        as a second call, and this is that call's id.
        """
        values = self._load_values(effect)
        call = runtime.unfinished.calls[open_call_id]
        now_ms = runtime.log.now_ms()
        is_from_other_daemon = values.get("by") != self._daemon_name
        if is_from_other_daemon and not _may_take_over(call, now_ms):
            return False
        self._require_same_backend(server, values)
        should_escalate = not call.is_escalated and now_ms >= (call.aborted_at_ms or now_ms) + _ESCALATE_AFTER_MS
        problem = await self._check_credentials(effect, values)
        if problem is not None and should_escalate:
            raise NotCompensated(problem)
        return problem is None

    async def _check_credentials(self, effect: Effect, values: CallValues) -> str | None:
        """Return why the undo must wait for credentials, or None if it need not."""
        waiting = self.awaiting_credentials.get(effect.call_id)
        if waiting is not None and asyncio.get_running_loop().time() < waiting.retry_at_s:
            # Backing off after a rejected token. Skip the test below, which some servers pass without a token.
            return waiting.reason
        try:
            if not self._needs_no_undo(effect, values):
                session = await self._get_session(effect, values)
                if waiting is not None and waiting.needs_sign_in:
                    async with timeout(_RESPONSE_TIMEOUT_S):
                        await session.send_proxy_request("tools/list", {})  # tests the token
        except (NoClientError, SignInNeededError) as error:
            self._record_waiting(effect, error)
            return str(error)
        except (EpochfenceError, ServerGoneError, TimeoutError):
            pass  # the undo will hit the same error and report it
        return None

    def _load_values(self, effect: Effect) -> CallValues:
        """Load the call's `arguments`, sender fields, old state (`before`) and `result`."""
        values = self._body_store.decode(effect.arguments) | self._body_store.decode(effect.before)
        return values if effect.answer is None else values | {"result": self._body_store.decode(effect.answer)}

    def _find_request_state(self, values: CallValues) -> LocalRequestState | None:
        return self.request_states.get(values.get("request", ""))

    def _needs_no_undo(self, effect: Effect, values: CallValues) -> bool:
        """Whether this daemon knows that the call was never sent, or is already permanently undone."""
        state = self._find_request_state(values)
        if state is not None:
            return not state.is_sent or (state.has_final_error and state.is_undone)
        return self._legacy_needs_no_undo(effect, values)

    def _require_same_backend(self, server: ServerConfig, values: CallValues) -> None:
        """Raise NotCompensated for another host's call, unless `url` or `account` shows that the backend is shared."""
        # Daemon names have the form `<host>-<suffix>`.
        is_same_host = values.get("by", "").rpartition("-")[0] == self._daemon_name.rpartition("-")[0]
        if not is_same_host and server.url is None and server.account is None:
            raise NotCompensated("the call was made on another machine. If both reach the same data, set `account`")

    def _record_waiting(self, effect: Effect, error: EpochfenceError) -> None:
        waiting = self.awaiting_credentials.get(effect.call_id)
        needs_sign_in = isinstance(error, SignInNeededError)
        auth_failures = 0 if waiting is None else waiting.auth_failures
        retry_at_s = asyncio.get_running_loop().time()
        if needs_sign_in:
            retry_at_s += backoff_delay(auth_failures, 1.0, _MAX_AUTH_BACKOFF_S)
            auth_failures += 1
        self.awaiting_credentials[effect.call_id] = WaitingUndo(str(error), needs_sign_in, auth_failures, retry_at_s)

    async def _get_session(self, effect: Effect, values: CallValues) -> Session:
        """Prefer the call's original session. If it closed or its token was rejected, use the latest credentials."""
        state = self._find_request_state(values)
        if state is not None and state.session.is_server_alive and effect.call_id not in self.awaiting_credentials:
            return state.session
        if state is not None and state.session.account.exact_digest:  # a more exact digest than the logged one
            return await self._get_undo_session(state.session.account.exact_digest)
        logged_digest = values.get("environment")
        return await self._get_undo_session(logged_digest)

    async def _call_tool(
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
            session = await self._get_session(effect, values)
            if is_write:
                # Starting the server can take a minute, so confirm that the undo is still allowed.
                await effect.check_last()
            async with timeout(_RESPONSE_TIMEOUT_S):
                response = await call_tool_and_wait(session, *request)
        except (NoClientError, SignInNeededError) as error:
            self._record_waiting(effect, error)
            raise CannotUndoNow from None
        except (TimeoutError, ServerGoneError):
            raise NoReplyError(f"{request.tool} did not answer") from None
        except EpochfenceError as error:
            raise NotCompensated(f"{request.tool} could not be called: {error}") from None
        state = self._find_request_state(values) or LocalRequestState(session)
        if self.awaiting_credentials.pop(effect.call_id, None) is not None:
            state.session = session  # the call's own session has ended, or its token was rejected
        return ServerResponse(state.mask(response.message), line=b"")

    def _legacy_needs_no_undo(self, effect: Effect, values: CallValues) -> bool:
        """For an aborted call that this daemon made under an older release, consult that release's journal."""
        is_legacy_call = "environment" not in values and values.get("by") == self._daemon_name
        is_rollback = is_undo(effect.run.idempotency_key)  # the call succeeded, and is being undone on request
        return is_legacy_call and not is_rollback and not self._legacy_journal.needs_undo(effect.call_id)
