"""Converts an MCP request into a `Request` for the call runtime, and runs it.

If `write_file` times out, it may have to be undone, even after a restart. So all that the undo needs must be in the log
before the server gets the request. In `CallOpener.run`:

1. `_build_body` builds the *body* to log: the arguments with secrets masked, and who sent them.
2. If the tool has a deduplication `key`, the call's id (its `Identity`) is derived from it. Otherwise it is random.
   So a second `charge_card` for one order gets the first one's result, or KeyConflictError if other arguments differ.
3. `_submit` hands the request to the runtime, which waits for conflicting calls and logs it. If the tool has a `before`
   reader, the old state (here, the file's content) is logged too.
4. The runtime calls `_execute`, which forwards the request to the server.
"""

import asyncio
import itertools
import secrets
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from weakref import WeakValueDictionary

from epochfence.calls import BusyError, Identity, Request, Tool
from epochfence.calls.call_states import CallState
from epochfence.calls.finishing.remote_attempt import report_late_outcome
from epochfence.calls.key_conflicts import KeyConflictError
from epochfence.calls.request import CallResult
from epochfence.calls.run_state import ExecutionContext
from epochfence.calls.runtime import CallRuntime
from epochfence.clients import Committed
from epochfence.clients.ledgers import LedgersUnavailableError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence import runtime_mapping
from epochfence.mcp_proxy.fence.account_keys import AccountKey
from epochfence.mcp_proxy.fence.bodies import BodyStore, try_encode_canonical
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall, ToolError
from epochfence.mcp_proxy.fence.resources import compute_resource_names
from epochfence.mcp_proxy.fence.secret_masking import SecretMasker
from epochfence.mcp_proxy.fence.undo_plan import CallValues, build_request_values
from epochfence.mcp_proxy.fence.undo_tool_calls import McpUndoer
from epochfence.mcp_proxy.json_paths import MISSING, fill_template
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.tasks import RunningTasks, wait_for_first
from epochfence.wire.jsonl import canonical_json

_OLD_STATE_EXPANSION_FACTOR = 6
"""The old state is logged inside JSON, where escaping can turn one character into six bytes."""


def find_key_problem(call: ProxiedCall) -> str | None:
    """Return a message if the tool has a `key`, but the request has no valid value for it."""
    key = _extract_key(call)
    if key is MISSING:
        return f"it needs {call.tool_config.key}, which tells it from others"
    if key is not None and try_encode_canonical(key) is None:
        return f"its {call.tool_config.key} is not valid JSON"
    return None


def _extract_key(call: ProxiedCall) -> object:
    """Return the key's value, None if the tool has no key, or MISSING if the request omits it."""
    values = {"arguments": call.arguments, "meta": call.meta}
    return None if call.tool_config.key is None else fill_template(call.tool_config.key, values)


class CallOpener:
    """Opens calls on one log connection. `on_tool_done` is invoked once a sent call's server responds or exits."""

    def __init__(
        self,
        runtime: CallRuntime,
        body_store: BodyStore,
        undoer: McpUndoer,
        daemon_name: str,
        on_tool_done: Callable[[ProxiedCall], None],
    ) -> None:
        self._runtime = runtime
        self._body_store = body_store
        self._undoer = undoer
        self._daemon_name = daemon_name
        self._on_tool_done = on_tool_done
        self._late_outcome_tasks = RunningTasks()
        self._last_session_by_account: WeakValueDictionary[str, Session] = WeakValueDictionary()
        process_name = secrets.token_hex(4)
        self._request_names = (f"{process_name}-{number}" for number in itertools.count())

    async def run(self, call: ProxiedCall, runtime_tool: Tool, server: ServerConfig) -> CallResult:
        """Run a call and return its result. `runtime_tool` is the runtime's definition of its tool."""
        body = self._build_body(call)
        self._register_with_undoer(call, request_name=body["request"])
        values = {"arguments": call.arguments, "meta": call.meta}
        call.resources = compute_resource_names(
            server.name, call.session.account.credentials_digest, call.tool_config, values
        )

        key = _extract_key(call)
        if key is None:
            return await self._submit(call.identity, call, runtime_tool, body)
        identity = self._build_identity(key, call, runtime_tool.name, body, server)
        return await self._submit_keyed(identity, call, runtime_tool, body)

    def _build_body(self, call: ProxiedCall) -> CallValues:
        account = call.session.account
        body = build_request_values(call.tool_config, call.masker.masked_arguments, call.meta)
        body |= {"by": self._daemon_name, "request": next(self._request_names)}
        body["account"] = account.credentials_digest  # who is calling: the credentials alone
        body["environment"] = account.account_digest  # credentials plus settings, by which an undo finds its session
        return body

    def _register_with_undoer(self, call: ProxiedCall, request_name: str) -> None:
        """Let an undo, which gets the name from the logged body, look up whether the request was sent or answered."""
        if call.tool_config.unlogged:  # it has secret arguments, which undo and lookup responses could echo
            call.request_state.mask = call.masker.mask
        self._undoer.request_states[request_name] = call.request_state

    async def _submit_keyed(
        self, identity: AccountKey, call: ProxiedCall, runtime_tool: Tool, body: CallValues
    ) -> CallResult:
        try:
            call_result = await self._submit(identity, call, runtime_tool, body)
        except KeyConflictError as error:  # an earlier call has the same key, but other arguments
            await self._link_duplicate(call, identity, error.earlier)
            raise
        is_duplicate = call_result.run is None  # the tool did not run for this request
        if is_duplicate and isinstance(call_result.outcome, Committed):  # the earlier call succeeded
            await self._link_duplicate(call, identity, call_result.outcome)
        return call_result

    def _build_identity(
        self, key: object, call: ProxiedCall, tool_name: str, body: CallValues, server: ServerConfig
    ) -> AccountKey:
        """Return the object from which the call runtime gets the call's id."""
        self._last_session_by_account[call.session.account.credentials_digest] = call.session
        return AccountKey(
            server=server,
            tool=tool_name,
            key=canonical_json(key),
            session=call.session,
            body=body,
            read_body=partial(self._decode_and_mask, call),
            is_account_active=partial(self._is_account_active, server),
            schema=call.session.tools.get(call.name, ListedTool(call.name)).input_schema,
        )

    async def _link_duplicate(self, call: ProxiedCall, identity: AccountKey, earlier_state: CallState) -> None:
        """Tie the request to the earlier call with its key.

        Raises PerhapsRepeatedError if that call may be another user's, whose result must not be revealed.
        """
        # Large bodies are spilled to files. The duplicate's should expire with the earlier call.
        await self._body_store.add_references(earlier_state.call_id, *call.bodies)
        await identity.require_same_environment(self._runtime.log, earlier_state)

    def _decode_and_mask(self, call: ProxiedCall, stored: bytes | None) -> CallValues:
        """Decode an earlier call's body for comparison. An older release or config may have masked fewer secrets."""
        body = self._body_store.decode(stored)
        if "arguments" in body and body["arguments"] != call.masker.masked_arguments:
            listed_tool = call.session.tools.get(call.name)
            body["arguments"] = SecretMasker(
                call.server_config, call.tool_config, listed_tool, body["arguments"]
            ).masked_arguments
        return body

    async def _is_account_active(self, server: ServerConfig, account: str) -> bool:
        """Whether the account's token is still in use. If not, a "new" account may be the same user's next token."""
        session = self._last_session_by_account.get(account)
        if session is None or not session.has_client:
            return False
        if server.url is None:  # only an HTTP server can reject a token
            return True
        try:
            response = await session.send_proxy_request("tools/list", {})
        except (SignInNeededError, ServerGoneError):
            return False
        was_rejected = response.never_ran
        return not was_rejected

    async def _submit(self, identity: Identity, call: ProxiedCall, runtime_tool: Tool, body: CallValues) -> CallResult:
        request = await self._prepare_request(identity, call, runtime_tool, body)
        try:
            return await self._run_when_free(call, request)
        except LedgersUnavailableError:  # the log is not fully upgraded
            if call.tool_config.resource:  # the fallback cannot take the locks that the user configured
                raise
        return await self._legacy_submit(call, request, runtime_tool, body)

    async def _prepare_request(
        self, identity: Identity, call: ProxiedCall, runtime_tool: Tool, body: CallValues
    ) -> Request:
        undo_digest = runtime_mapping.compute_undo_target(call.tool_config, body)
        legacy_body = body | {"account": None}  # as 0.2.0 logged it
        legacy_digest = runtime_mapping.compute_undo_target(call.tool_config, legacy_body)
        request = Request(runtime_tool, await self._encode_body(call, body), partial(self._execute, call), identity)
        request.resources = call.resources
        # Calls with the same undo request must not overlap: undoing one would remove the other's effect.
        request.alone_on = [digest for digest in (undo_digest, legacy_digest) if digest is not None]
        call.undo_digests = [] if undo_digest is None else [undo_digest]
        if call.tool_config.before is not None:
            # The old state is logged on its own, so it is added to an empty body.
            request.before = partial(
                self._encode_with_old_state, call, body={}, expansion_factor=_OLD_STATE_EXPANSION_FACTOR
            )
        return request

    async def _run_when_free(self, call: ProxiedCall, request: Request) -> CallResult:
        """Retry for as long as earlier calls block the request. The caller cancels this on a timeout."""
        while True:
            started = self._runtime.start(request)
            call.runtime_call = started.call
            try:
                return await self._runtime.wait(started)
            except BusyError:
                continue

    async def _encode_with_old_state(self, call: ProxiedCall, body: CallValues, expansion_factor: int) -> bytes:
        return await self._encode_body(call, body | await call.read_old_state(), expansion_factor)

    async def _encode_body(self, call: ProxiedCall, body: CallValues, expansion_factor: int = 1) -> bytes:
        encoded = await self._body_store.encode(body, expansion_factor)
        call.bodies.append(encoded)
        return encoded

    async def _execute(self, call: ProxiedCall, context: ExecutionContext) -> bytes:
        """Run the tool, and return its result encoded for the log.

        `in_doubt` says whether to "undo" or "finish" a call whose outcome is unknown. With "finish", the proxy may stop
        waiting some time after the client cancels. A response that still arrives is logged in the background.
        """
        if call.tool_config.in_doubt == "undo":
            return await self._run_tool(call, context)
        tool_task = asyncio.create_task(self._run_tool(call, context))
        await wait_for_first(tool_task, call.response_wait_ended)
        if tool_task.done() or call.has_tool_finished:
            return await tool_task
        # The wait ended although the tool has not, which happens only after a cancellation.
        return await self._handle_cancellation(context, tool_task)

    async def _handle_cancellation(self, context: ExecutionContext, tool_task: asyncio.Task[bytes]) -> bytes:
        is_switched_to_undo = not context.run.tool.finishes  # by `_legacy_submit`
        if is_switched_to_undo:
            self._runtime.give_up(context.call_id)  # aborts it in the log, which triggers the undo
            return await tool_task  # the server may still act, and the undo must learn of its late result
        self._late_outcome_tasks.spawn(report_late_outcome(self._runtime.log, context.run, tool_task))
        raise ToolError  # tells the runtime that the outcome is unknown

    async def _run_tool(self, call: ProxiedCall, context: ExecutionContext) -> bytes:
        """Call the server, and link the files of oversized arguments or results to the call, to expire with it."""
        try:
            await self._body_store.add_references(context.call_id, *call.bodies)
            result = await call.execute(self._body_store, context)
            await self._body_store.add_references(context.call_id, result)
            return result
        finally:
            if call.is_sent:
                self._on_tool_done(call)

    async def _legacy_submit(
        self, call: ProxiedCall, request: Request, runtime_tool: Tool, body: CallValues
    ) -> CallResult:
        """Submit to a log that is not fully upgraded, and cannot yet store locks or a separate old state."""
        request.tool = replace(runtime_tool, in_doubt="undo")
        request.resources = call.resources = []
        request.before = None
        # Once nothing blocks the call, the runtime rebuilds the body with the old state in it.
        request.last_arguments = partial(self._encode_with_old_state, call, body, expansion_factor=1)
        return await self._run_when_free(call, request)
