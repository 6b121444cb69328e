"""Converts an MCP request into a `Request` for the call runtime, and runs it.

A `Request` needs a *body* (the arguments and metadata stored in the log), an identity (unique, or derived from the
tool's deduplication `key`), the resources to lock, and a function that calls the server. If the tool has a `before`
reader, the *old state* that it returns is stored for the undo, in a ledger (an append-only list in the log).
"""

import asyncio
import itertools
import secrets
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from weakref import WeakValueDictionary

from epochfence.calls import BusyError, Calls, Ended, Identity, Request, RunningCall
from epochfence.calls.call_log import CallState
from epochfence.calls.finishing.remote_attempt import report_late_outcome
from epochfence.calls.key_conflicts import KeyConflictError
from epochfence.clients import Committed
from epochfence.clients.ledgers import LedgersUnavailableError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence import core_terms
from epochfence.mcp_proxy.fence.account_keys import AccountKey
from epochfence.mcp_proxy.fence.bodies import Bodies, as_canonical
from epochfence.mcp_proxy.fence.core_terms import PausingTool
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall, ToolError
from epochfence.mcp_proxy.fence.resources import resources_of
from epochfence.mcp_proxy.fence.secret_masking import Secrets
from epochfence.mcp_proxy.fence.undo_plan import Values, values_of_request
from epochfence.mcp_proxy.fence.undo_tool_calls import Undoer
from epochfence.mcp_proxy.json_paths import MISSING, fill
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.tasks import RunningTasks, first_of
from epochfence.wire.jsonl import canonical_json

_ESCAPED = 6
"""JSON escaping in a ledger entry can turn one character into six bytes."""


def why_key_is_unfit(call: ProxiedCall) -> str | None:
    """Return a message if the tool has a `key`, but the request has no valid value for it."""
    key = _key_of(call)
    if key is MISSING:
        return f"it needs {call.tool.key}, which tells it from others"
    if key is not None and as_canonical(key) is None:
        return f"its {call.tool.key} is not valid JSON"
    return None


def _key_of(call: ProxiedCall) -> object:
    """Return the key's value, None if the tool has no key, or MISSING if the request omits it."""
    return None if call.tool.key is None else fill(call.tool.key, {"arguments": call.arguments, "meta": call.meta})


class CallOpener:
    """Opens calls on one log connection. `on_tool_finished` is invoked for each call that reached the server."""

    def __init__(
        self,
        calls: Calls,
        bodies: Bodies,
        undoer: Undoer,
        daemon: str,
        on_tool_end: Callable[[ProxiedCall], None],
    ) -> None:
        self._calls = calls
        self._bodies = bodies
        self._undoer = undoer
        self._daemon = daemon
        self._on_tool_end = on_tool_end
        self._late_ends = RunningTasks()
        process_name = secrets.token_hex(4)
        self._request_names = (f"{process_name}-{number}" for number in itertools.count())
        self._last_session_with_key: WeakValueDictionary[str, Session] = WeakValueDictionary()
        """The session that most recently made a keyed call, for each account."""

    async def run(self, call: ProxiedCall, tool: PausingTool, server: ServerConfig) -> Ended:
        """Run a call and return its result. Raises PerhapsRepeatedError and the runtime's errors."""
        account = call.session.account
        body = values_of_request(call.tool, call.secrets.arguments, call.meta)
        body |= {"by": self._daemon, "request": next(self._request_names)}
        body |= {"account": account.name, "environment": account.environment}
        if call.tool.unlogged:
            call.sent.mask = call.secrets.mask
        self._undoer.sent[body["request"]] = call.sent
        values = {"arguments": call.arguments, "meta": call.meta}
        call.resources = resources_of(server.name, account.name, call.tool, values)
        key = _key_of(call)
        if key is None:
            return await self._run_as(call.identity, call, tool, body)
        self._last_session_with_key[account.name] = call.session
        is_in_use = partial(self._is_in_use, server)
        schema = call.session.tools.get(call.name, ListedTool(call.name)).takes
        read_body = partial(self._masked_body, call)
        identity = AccountKey(server, tool.name, canonical_json(key), call.session, body, read_body, is_in_use, schema)
        try:
            ended = await self._run_as(identity, call, tool, body)
        except KeyConflictError as error:
            await self._end_repetition(call, identity, error.earlier)
            raise
        if isinstance(ended.outcome, Committed) and ended.run is None:
            await self._end_repetition(call, identity, ended.outcome)
        return ended

    def _masked_body(self, call: ProxiedCall, stored: bytes | None) -> Values:
        """Decode an earlier call's body for comparison. An older release or config may have masked fewer secrets."""
        body = self._bodies.whole(stored)
        if "arguments" in body and body["arguments"] != call.secrets.arguments:
            listed = call.session.tools.get(call.name)
            body["arguments"] = Secrets(call.server, call.tool, listed, body["arguments"]).arguments
        return body

    async def _end_repetition(self, call: ProxiedCall, identity: AccountKey, earlier: CallState) -> None:
        """Raise PerhapsRepeatedError rather than reveal an earlier call that may belong to another account."""
        # The duplicate has its own body files, which should expire with the earlier call.
        await self._bodies.note_call(earlier.call_id, *call.bodies)
        await identity.require_same_environment(self._calls.log, earlier)

    async def _is_in_use(self, server: ServerConfig, account: str) -> bool:
        """Whether the account has a connected client with a valid token. Only HTTP servers can reject a token."""
        session = self._last_session_with_key.get(account)
        if session is None or not session.has_client:
            return False
        if server.url is None:
            return True
        try:
            answer = await session.ask("tools/list", {})
        except (SignInNeededError, ServerGoneError):
            return False
        return not answer.never_ran

    async def _run_as(self, identity: Identity, call: ProxiedCall, tool: PausingTool, body: Values) -> Ended:
        bodies = [body, body | {"account": None}]  # a call of version 0.2.0 has no account
        targets = [core_terms.undo_target(call.tool, variant) for variant in bodies]
        request = Request(tool, await self._for_log(call, body), partial(self._execute, call), identity)
        request.resources = call.resources
        request.alone_on = [target for target in targets if target is not None]
        call.targets = list(request.alone_on[:1])
        if call.tool.before is not None:
            request.before = partial(self._with_old_state, call, {}, _ESCAPED)
        try:
            return await self._run_when_free(call, request)
        except LedgersUnavailableError:
            if call.tool.resource:
                raise
        # The processor is pinned to rules without ledgers. As in 0.2.0, store the old state with the arguments.
        request.tool = replace(tool, in_doubt="undo")
        request.resources = call.resources = []
        request.before = None
        request.last_arguments = partial(self._with_old_state, call, body, 1)
        return await self._run_when_free(call, request)

    async def _run_when_free(self, call: ProxiedCall, request: Request) -> Ended:
        """Retry for as long as earlier calls block the request. `ProxyFence` enforces the timeout."""
        while True:
            started = self._calls.start(request)
            call.in_core = started.call
            try:
                return await self._calls.wait(started)
            except BusyError:
                continue

    async def _with_old_state(self, call: ProxiedCall, body: Values, share: int) -> bytes:
        return await self._for_log(call, body | await call.read_old_state(), share)

    async def _for_log(self, call: ProxiedCall, body: Values, share: int = 1) -> bytes:
        for_log = await self._bodies.for_log(body, share)
        call.bodies.append(for_log)
        return for_log

    async def _execute(self, call: ProxiedCall, running: RunningCall) -> bytes:
        """Run the tool for the runtime. If the proxy stops waiting for a cancelled call, the attempt ends in doubt."""
        if call.tool.in_doubt == "undo":
            return await self._serve(call, running)
        serving = asyncio.create_task(self._serve(call, running))
        await first_of(serving, call.waiting_ended)
        if serving.done() or call.has_tool_ended:
            return await serving
        if not running.run.tool.finishes:  # the log has no ledgers
            self._calls.give_up(running.call_id)
            return await serving
        self._late_ends.spawn(report_late_outcome(self._calls.log, running.run, serving))
        raise ToolError

    async def _serve(self, call: ProxiedCall, running: RunningCall) -> bytes:
        """Call the server, and link any spilled body files to the call so that they expire with it."""
        try:
            await self._bodies.note_call(running.call_id, *call.bodies)
            answer = await call.execute(self._bodies, running)
            await self._bodies.note_call(running.call_id, answer)
            return answer
        finally:
            if call.run is not None:
                self._on_tool_end(call)
