"""Turn a planner's HTTP requests into calls of a `Planner`, and their outcomes into answers.

A tenant's ids are its own, so its call `order-7` is `key/~tenant/acme/order-7` in the log. Only calls of the configured
tools are visible, because a log may also hold those of other programs.
"""

import asyncio
import json
import re
from contextlib import suppress

from epochfence.clients.bodies import as_bytes
from epochfence.clients.call_ids import for_business_key
from epochfence.clients.connections.interface import Connection, find_partition, require_decrypted
from epochfence.clients.outcomes import Cancelled, Permit, PermitOrOutcome, Unknown, outcome_to_state
from epochfence.clients.planner import Planner, Terms
from epochfence.clients.resolver import Resolver
from epochfence.clients.round_trip import NoSuchCallError
from epochfence.conventions.arguments import add_tenant
from epochfence.conventions.endings import EPOCHS_WITHOUT_UNDO
from epochfence.conventions.relations import SPAN_ID, TRACE_ID
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.protocol.events import MAX_CALL_ID_BYTES, ToolCall
from epochfence.serving.config import ServeConfig
from epochfence.serving.models import Call, CallRequest, Resolution
from epochfence.stories.bodies import decode_body
from epochfence.stories.states import State
from epochfence.system.bounded_dict import BoundedDict
from epochfence.system.tasks import cancel_and_wait, timeout
from epochfence.text.names import suggest_name
from epochfence.wire.call_names import is_undo

_TENANT_KIND = "~tenant"
_RESERVED_ID = re.compile(r"~|key/~|(key|transaction|rollback)-sha256/|transaction/|rollback/")
_TRACEPARENT = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f]{2}")
_MAX_REMEMBERED_CALLS = 10_000
_MAX_DEADLINE_TASKS = 10_000
_TRACE_LOOKUP_TIMEOUT_S = 0.5


def to_stored_id(call_id: str, tenant: str | None) -> str:
    if not 0 < len(call_id.encode()) <= MAX_CALL_ID_BYTES:
        raise UsageError(f"a call's id must have 1 to {MAX_CALL_ID_BYTES} bytes")
    if tenant is not None:
        return for_business_key(_TENANT_KIND, tenant, call_id)
    if _RESERVED_ID.match(call_id) or is_undo(call_id):
        raise UsageError("this id begins like those that epochfence makes itself. Choose another")
    return call_id


class HttpPlanner:
    """Its methods raise ClusterError if the log does not answer, and the errors of `Planner`."""

    def __init__(self, connection: Connection, planner: Planner, config: ServeConfig) -> None:
        self._connection = connection
        self._planner = planner
        self._config = config
        self._deadline_tasks: set[asyncio.Task[object]] = set()
        self._traceparents: BoundedDict[str, str | None] = BoundedDict(_MAX_REMEMBERED_CALLS)

    async def open(self, call_id: str, request: CallRequest, traceparent: str, *, should_wait: bool) -> Call:
        tool = self._config.tools.get(request.tool)
        if tool is None:
            raise UsageError(f"the server has no such tool. {suggest_name(request.tool, self._config.tools)}".strip())
        stored_id = to_stored_id(call_id, request.tenant)
        trace = _TRACEPARENT.fullmatch(traceparent)
        self._traceparents[stored_id] = trace and trace[0]
        submit = self._planner.call if should_wait else self._planner.open
        state = await submit(
            request.tool,
            add_tenant(as_bytes(request.arguments), request.tenant),
            call_id=stored_id,
            timeout_ms=request.timeout_ms or round(tool.timeout_s * 1000),
            runner=self._config.runner,
            terms=Terms() if tool.undo_url else Terms(max_epochs=EPOCHS_WITHOUT_UNDO),
            labels=request.labels | ({TRACE_ID: trace[1], SPAN_ID: trace[2]} if trace else {}),
        )
        if isinstance(state, Permit) and state.opened_here:
            self._enforce_deadline(state)
        return self._to_call(state, call_id, request.tenant, request.tool)

    def _enforce_deadline(self, permit: Permit) -> None:
        """Beyond the limit, and after a crash, the processor's watchdog gives the call up a little later."""

        async def wait() -> None:
            with suppress(EpochfenceError):
                await self._planner.wait(permit)

        if len(self._deadline_tasks) < _MAX_DEADLINE_TASKS:
            task = asyncio.create_task(wait())
            self._deadline_tasks.add(task)
            task.add_done_callback(self._deadline_tasks.discard)

    async def aclose(self) -> None:
        await cancel_and_wait(self._deadline_tasks)

    async def fetch(self, call_id: str, tenant: str | None, wait_ms: int = 0) -> Call:
        stored_id = to_stored_id(call_id, tenant)
        state = await self._planner.resume(stored_id)
        tool = await self._fetch_tool(state)
        if wait_ms and _to_outcome(state) in (State.RUNNING, State.BEING_UNDONE):
            state = await self._planner.settled(stored_id, wait_ms)
        return self._to_call(state, call_id, tenant, tool)

    async def cancel(self, call_id: str, tenant: str | None) -> Call:
        """An id that is still unknown is cancelled too, so that a request which is on its way never runs."""
        with suppress(NoSuchCallError):
            await self.fetch(call_id, tenant)
        state = await self._planner.cancel(to_stored_id(call_id, tenant))
        return self._to_call(state, call_id, tenant, await self._fetch_tool(state))

    async def resolve(self, call_id: str, tenant: str | None, report: Resolution) -> Call:
        """Also raises the errors of `Resolver`."""
        name = (await self.fetch(call_id, tenant)).tool
        tool = None if name is None else self._config.tools[name]  # None: it was cancelled before it opened
        resolver = Resolver(
            self._connection,
            to_stored_id(call_id, tenant),
            report.by,
            has_undo=tool is not None and bool(tool.undo_url),
            settle_ms=0 if tool is None else round(tool.settle_s * 1000),
        )
        if report.happened:
            await resolver.happened(json.dumps(report.result, separators=(",", ":")).encode())
        else:
            await resolver.did_not_happen()
        return await self.fetch(call_id, tenant)

    def _to_call(self, state: PermitOrOutcome, call_id: str, tenant: str | None, tool: str | None) -> Call:
        is_cancelled = isinstance(state, Cancelled)
        outcome = _to_outcome(state)
        if outcome is State.BEING_UNDONE and tool is not None and not self._config.tools[tool].undo_url:
            outcome = State.NEEDS_A_PERSON  # it is about to be escalated, and a planner must not count on an undo
        return Call(
            call_id=call_id,
            outcome=outcome,
            answer=decode_body(getattr(state, "payload", None) or None),
            cause="cancelled before it opened" if is_cancelled else getattr(state, "reason", None),
            tool=None if is_cancelled else tool,
            tenant=tenant,
            incarnation=getattr(state, "incarnation", None),
        )

    async def _fetch_tool(self, state: PermitOrOutcome) -> str | None:
        if isinstance(state, Unknown | Cancelled):
            return None
        call = await self._fetch_tool_call(state.call_id, state.incarnation)
        require_decrypted(self._connection, call.arguments)
        tool = call.tool
        if tool not in self._config.tools:
            raise ForeignCallError("this id belongs to a call of a tool that the server does not have")
        return tool

    async def _fetch_tool_call(self, stored_id: str, incarnation: int) -> ToolCall:
        return await self._connection.tool_call(find_partition(self._connection, stored_id), incarnation)

    async def find_traceparent(self, stored_id: str, incarnation: int) -> str | None:
        """A dispatch has no labels, so another process's call is looked up.

        A trace is not worth a delay or an error.
        """
        if stored_id in self._traceparents:
            return self._traceparents.get(stored_id)
        with suppress(EpochfenceError, TimeoutError):
            async with timeout(_TRACE_LOOKUP_TIMEOUT_S):
                labels = (await self._fetch_tool_call(stored_id, incarnation)).labels
            trace = _TRACEPARENT.fullmatch(f"00-{labels.get(TRACE_ID)}-{labels.get(SPAN_ID)}-01")
            return trace and trace[0]
        return None


class ForeignCallError(UsageError):
    """The id belongs to a call of another program."""


def _to_outcome(state: PermitOrOutcome) -> State:
    if isinstance(state, Unknown):
        raise ClusterError(state.why)
    return State.RUNNING if isinstance(state, Permit) else outcome_to_state(state)
