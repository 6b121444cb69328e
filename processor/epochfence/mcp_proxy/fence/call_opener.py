"""Converts an MCP request into a `Request` for the call runtime, and runs it.

If `write_file` times out, it may have to be undone, even after a restart. So all that the undo needs must be in the log
before the server gets the request. In `CallOpener.run`:

1. `_build_body` builds the *body* to log: the arguments with secrets masked, and who sent them.
2. If the tool has a deduplication `key`, the call's id (its `Identity`) is derived from it. Otherwise it is random.
3. `_submit` hands the request to the runtime, which waits for conflicting calls and logs it. If the tool has a `before`
   reader, the old state (here, the file's content) is logged too.
4. The runtime calls `ToolExecutor.execute`, which forwards the request to the server.
"""

import itertools
import secrets
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from epochfence.calls import BusyError, Identity, Request, Tool
from epochfence.calls.key_conflicts import KeyConflictError
from epochfence.calls.request import CallResult
from epochfence.calls.runtime import CallRuntime
from epochfence.clients import Committed
from epochfence.clients.ledgers import LedgersUnavailableError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence import runtime_mapping
from epochfence.mcp_proxy.fence.account_keys import AccountKey
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.keyed_calls import KeyedCalls, extract_key
from epochfence.mcp_proxy.fence.resources import compute_resource_names
from epochfence.mcp_proxy.fence.tool_executor import ToolExecutor
from epochfence.mcp_proxy.fence.undo_plan import CallValues, build_request_values
from epochfence.mcp_proxy.fence.undo_tool_calls import McpUndoer

_OLD_STATE_EXPANSION_FACTOR = 6
"""The old state is logged inside JSON, where escaping can turn one character into six bytes."""


class CallOpener:
    """Opens calls on one log connection. `on_tool_done` is invoked for each call that reached the server."""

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
        self._executor = ToolExecutor(runtime, body_store, on_tool_done)
        self._keyed_calls = KeyedCalls(runtime, body_store)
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

        key = extract_key(call)
        if key is None:
            return await self._submit(call.identity, call, runtime_tool, body)
        identity = self._keyed_calls.build_identity(key, call, runtime_tool.name, body, server)
        return await self._submit_keyed(identity, call, runtime_tool, body)

    def _build_body(self, call: ProxiedCall) -> CallValues:
        account = call.session.account
        body = build_request_values(call.tool_config, call.masker.masked_arguments, call.meta)
        body |= {"by": self._daemon_name, "request": next(self._request_names)}
        # Hashes of the client's credentials, and of those plus its settings. An undo finds its session by the latter.
        body |= {"account": account.credentials_digest, "environment": account.environment_digest}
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
            await self._keyed_calls.link_duplicate(call, identity, error.earlier)
            raise
        is_duplicate = call_result.run is None  # the tool did not run for this request
        if is_duplicate and isinstance(call_result.outcome, Committed):  # the earlier call succeeded
            await self._keyed_calls.link_duplicate(call, identity, call_result.outcome)
        return call_result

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
        legacy_digest = runtime_mapping.compute_undo_target(
            call.tool_config, body | {"account": None}
        )  # as 0.2.0 logged it
        request = Request(
            runtime_tool, await self._encode_body(call, body), partial(self._executor.execute, call), identity
        )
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
