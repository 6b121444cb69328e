"""The planner: the client that opens tool calls and waits for their outcomes.

Each request appends an event to the log and waits for the processor's decision on it. An open call yields a `Permit`.
At its deadline the planner requests a *fence*: a new epoch, which invalidates late results and triggers an undo or a
replay.

The local clock only determines when to make that request. Outcomes always come from committed decisions. Without one,
the outcome is `Unknown`, not a failure.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from epochfence.clients.bodies import Body, as_bytes, as_payload, validate_tool_functions
from epochfence.clients.call_ids import mint
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.connections.interface import Connection, get_owner_loop, require_decrypted, require_write_access
from epochfence.clients.function_runner import LoopBoundFunction, ToolFunction, with_result_check
from epochfence.clients.misuse import (
    require_async_connection,
    require_attribute,
)
from epochfence.clients.outcomes import (
    CallOutcome,
    Committed,
    Compensated,
    Compensating,
    Failed,
    Permit,
    PermitOrOutcome,
    Unknown,
)
from epochfence.clients.planner_call import (
    CallDriver,
    RunningTools,
    build_result_event,
    build_timeout_event,
    new_opening_id,
    wait_for_decision,
)
from epochfence.clients.round_trip import build_state_query, new_id
from epochfence.clients.tool_errors.returned_errors import (
    ResultDeclaration,
    ResultPredicate,
    is_doubtful_result,
    require_predicate,
)
from epochfence.errors import ClusterError, UsageError, require_callable, require_text, require_type
from epochfence.protocol.events import MAX_MAX_EPOCHS, MAX_TIMEOUT_MS, MIN_MAX_EPOCHS, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy

Value = TypeVar("Value")
Choice = TypeVar("Choice", bound=StrEnum)
Parameters = ParamSpec("Parameters")

DEFAULT_TIMEOUT_MS = 30_000
GATEWAY = "gateway"
_RUN_OR_CALL_HINT = (
    'Write planner.run(book, arguments) to run a function here, or planner.call("book", arguments) for a gateway'
)
_PERMIT_HINT = "a Permit from `open` or `resume`. They can also return an outcome, so check with isinstance"


def _parse_enum(enum_type: type[Choice], name: str, value: str) -> Choice:
    try:
        return enum_type(value)
    except ValueError:
        choices = " or ".join(member for member in enum_type if member != "UNRECOGNIZED")
        raise UsageError(f"{name} is {value!r:.60}: it must be {choices}") from None


@dataclass(frozen=True, slots=True)
class Terms:
    """Recovery options for a call whose outcome is in doubt.

    - `policy`: COMPENSATE undoes the call. REPLAY reruns it in the next epoch, and requires an idempotency key that the
      tool honours.
    - `orphans`: how to handle a late success. The default, COMPENSATE, is always safe. Use REPORT only if no write can
      land after the undo, because the backend checks tokens (FenceGuard).
    - `max_epochs`: the limit on attempts, of the tool and its undo together, before the call is escalated. 2 to 100.

    `policy` and `orphans` also accept names, such as "REPLAY". Any other value raises UsageError.

    Example:

        import asyncio
        from epochfence.clients import Planner, Terms, connect
        from epochfence.protocol.vocabulary import Policy

        async def main():
            async with connect() as connection, Planner(connection, terms=Terms(Policy.REPLAY)) as planner:
                permit = await planner.open("charge", idempotency_key="order/42")
                again = await planner.timeout(permit)  # the call is sent again, not undone
            assert again.epoch == 2

        asyncio.run(main())
    """

    policy: Policy = Policy.COMPENSATE
    orphans: Orphans = Orphans.COMPENSATE
    max_epochs: int = 8

    def __post_init__(self) -> None:
        # The compiled event classes accept only enum members, not strings.
        object.__setattr__(self, "policy", _parse_enum(Policy, "policy", self.policy))
        object.__setattr__(self, "orphans", _parse_enum(Orphans, "orphans", self.orphans))


def _in_connection_loop(
    method: "Callable[Concatenate[Planner, Parameters], Coroutine[Any, Any, Value]]",
) -> "Callable[Concatenate[Planner, Parameters], Coroutine[Any, Any, Value]]":
    """Run the decorated method in the connection's event loop, whichever loop calls it."""

    @wraps(method)
    async def wrapper(self: "Planner", /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Value:
        owner_loop = get_owner_loop(self._connection)
        if owner_loop is not None:
            owner_loop.require_same_process()
        request = method(self, *args, **kwargs)
        return await (request if owner_loop is None else owner_loop.run(request))

    return wrapper


class Planner:
    """Opens calls and waits for their outcomes. Thousands of calls may share one connection.

    Usable from any event loop in the process. A tool runs in the loop that called `run`. Use the planner as an async
    context manager: on exit it waits for running tools (see `close`).

    - `name`: the `source` of its events, and the runner of the tools that it runs itself. All replicas of an agent
      share a name. If several request the same call, only one runs it.
    - `answer_timeout_ms`: how long to wait for a decision before returning `Unknown`.
    - `compensated_elsewhere`: suppresses the missing-compensator warning when other processes run the undos.

    Reusing a call_id returns the existing call's outcome, so a program resumes by repeating its requests. If the
    cluster is unavailable, the outcome is `Unknown`. Any method may raise:
    - CallConflictError if the call_id belongs to a different call
    - CallRefusedError if a value is out of range, too large or too old
    - NoSuchCallError if the call was never opened, or has expired
    - LogError if the log is inconsistent
    - TenantErasedError if there is a keyring, and the call's tenant is erased

    Example:

        import asyncio
        from epochfence.clients import Planner, connect

        seats = []

        async def reserve(run):
            seats.append(run.arguments)
            return "reserved"

        async def main():
            async with connect() as connection, Planner(connection, "agent") as planner:
                for _ in range(2):  # the same call_id is the same call
                    outcome = await planner.run(reserve, "seat 12", call_id="order/42")
                    assert outcome.payload == b"reserved"
            assert seats == [b"seat 12"]

        asyncio.run(main())
    """

    def __init__(
        self,
        connection: Connection,
        name: str = "planner",
        *,
        terms: Terms = Terms(),
        answer_timeout_ms: int = 10_000,
        compensated_elsewhere: bool = False,
    ) -> None:
        if name == GATEWAY or not name:
            raise UsageError(f"a planner's name may not be empty or {GATEWAY!r}, which is reserved. Choose another")
        require_text(name=name)
        require_async_connection(connection)
        self.name = name
        self._connection = connection
        self._terms = terms
        self._decision_timeout_ms = answer_timeout_ms
        self._tools = RunningTools(connection, name, compensated_elsewhere)

    async def __aenter__(self) -> "Planner":
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, at: Any) -> None:
        owner_loop = get_owner_loop(self._connection)
        if owner_loop is None or owner_loop.is_current_process:
            await self.close()

    @_in_connection_loop
    async def close(self, grace_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Wait for running tools, so that their results reach the log.

        After `grace_ms` they are cancelled and reported as UNKNOWN, which causes their effects to be undone.
        """
        await self._tools.close(grace_ms)

    # ---- individual protocol steps -----------------------------------------------------------------------------------

    @_in_connection_loop
    async def open(
        self,
        tool: str,
        arguments: Body = None,
        *,
        call_id: str | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        idempotency_key: str = "",
        runner: str = GATEWAY,
        terms: Terms | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> PermitOrOutcome:
        """Open a call and return its Permit. If the id already exists, return that call's state.

        - `call_id`: see `epochfence.clients.call_ids`. Defaults to a new id.
        - `timeout_ms`: 1 ms to 30 days.
        - `runner`: the client that runs the tool. It acts on the committed dispatch, not on this return value.
        - `labels`: searchable strings, such as an order number.
        """
        call = self._build_tool_call(tool, arguments, call_id, timeout_ms, idempotency_key, runner, terms, labels)
        return await self._submit(call)

    @_in_connection_loop
    async def complete(self, permit: Permit, payload: Body) -> PermitOrOutcome:
        """Report, as the tool's runner, that the tool succeeded. Idempotent for the same permit."""
        return await self._submit_result(permit, Outcome.SUCCESS, as_bytes(payload))

    @_in_connection_loop
    async def fail(self, permit: Permit, payload: Body = None) -> PermitOrOutcome:
        """Report that the tool failed, had no effect, and cannot have one later."""
        return await self._submit_result(permit, Outcome.FAILURE, as_payload(payload))

    @_in_connection_loop
    async def give_up(self, permit: Permit, payload: Body = None) -> PermitOrOutcome:
        """Report that the outcome is unknown, so the tool may have had an effect. This fences the epoch."""
        return await self._submit_result(permit, Outcome.UNKNOWN, as_payload(payload), "given up")

    @_in_connection_loop
    async def timeout(self, permit: Permit) -> PermitOrOutcome:
        """Request that the permit's epoch be fenced. With policy REPLAY, this may return the next epoch's Permit."""
        require_attribute(permit, "epoch", "permit", _PERMIT_HINT)
        return await self._submit(build_timeout_event(permit, self.name, self._connection.now_ms()))

    @_in_connection_loop
    async def cancel(self, call_id: str) -> PermitOrOutcome:
        """Cancel a call. If it is open, it is compensated. If it has not opened yet, its tool will never run.

        If the call was replayed, its live epoch is cancelled.
        """
        require_type(str, call_id=call_id, example="outcome.call_id")
        state = await self._cancel_epoch(call_id, epoch=1, incarnation=None)
        while isinstance(state, Permit):
            state = await self._cancel_epoch(call_id, state.epoch, state.incarnation)
        return state

    async def _cancel_epoch(self, call_id: str, epoch: int, incarnation: int | None) -> PermitOrOutcome:
        """`incarnation` tells apart calls that reuse an id. It is None if not known yet."""
        now_ms = self._connection.now_ms()
        return await self._submit(Timeout(new_id(), call_id, epoch, incarnation, Cause.CANCELLED, self.name, now_ms))

    @_in_connection_loop
    async def resume(self, call_id: str) -> PermitOrOutcome:
        """Return a call's state by id, for example after a crash, without changing it or scanning the log."""
        return self._require_readable(await self._submit(self._build_state_query(call_id)))

    @_in_connection_loop
    async def wait(self, permit: Permit) -> CallOutcome:
        """Wait for the call's outcome, wherever its tool runs. Request a fence at the permit's deadline."""
        require_attribute(permit, "call_id", "permit", _PERMIT_HINT)
        with CallSubscription(self._connection, permit.call_id) as subscription:
            state = await subscription.submit(self._build_state_query(permit.call_id), self._decision_timeout_ms)
            if not isinstance(state, Permit):
                return self._require_readable(state)
            if state.token != permit.token:  # a newer epoch is live, with a deadline of its own
                permit = state
            return self._require_readable(await self._create_driver(subscription).wait_for_outcome(permit))

    @_in_connection_loop
    async def settled(self, call_id: str, within_ms: int) -> CallOutcome | Permit:
        """Wait until the call is cancelled, escalated, or committed with no undo pending.

        Returns the current state if `within_ms` elapses first.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + within_ms / 1000
        query = self._build_state_query(call_id)
        with CallSubscription(self._connection, call_id) as subscription:
            state = await subscription.submit(query, self._decision_timeout_ms)
            try:
                while _may_still_change(state):
                    committed = await wait_for_decision(subscription, deadline_s)
                    if committed is None:
                        break
                    if committed.decision.status is not None:  # None if the event reached no call
                        state = await subscription.resolve_state(committed)
            except ClusterError as error:
                return Unknown(call_id, str(error))
            return self._require_readable(state)

    # ---- complete calls ----------------------------------------------------------------------------------------------

    @_in_connection_loop
    async def call(
        self,
        tool: str,
        arguments: Body = None,
        *,
        call_id: str | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        idempotency_key: str = "",
        runner: str = GATEWAY,
        terms: Terms | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> CallOutcome:
        """Have a gateway run the tool, and wait for the outcome, fencing at the deadline. See `open` for arguments."""
        call = self._build_tool_call(tool, arguments, call_id, timeout_ms, idempotency_key, runner, terms, labels)
        with CallSubscription(self._connection, call.call_id) as subscription:
            state = await subscription.submit(call, self._decision_timeout_ms)
            if isinstance(state, Permit):
                state = await self._create_driver(subscription).wait_for_outcome(state)
            return self._require_readable(state)

    async def run(
        self,
        function: ToolFunction,
        arguments: Body = None,
        *,
        tool: str | None = None,
        call_id: str | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        idempotency_key: str = "",
        idempotent: bool = False,
        failed: ResultPredicate | None = is_doubtful_result,
        terms: Terms | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> CallOutcome:
        """Open a call, run `function` in this process with a ToolRun, and wait for the outcome.

        A tool that overruns its deadline keeps running; its late result is sent, rejected and recorded. If this method
        is cancelled, the call still opens, the tool runs, and the deadline is enforced.

        The same call_id does not run twice (see `clients.start_election`). If another planner may have
        started the tool, even one that has since died, this method waits and requests a fence at the deadline. With
        `idempotent`, it runs the tool again instead.

        A returned value that `failed` covers counts as a raised error, so the call is undone. With `failed=None`, every
        value is a success.

        Raises UsageError if the function's return type cannot be serialized.
        """
        try:
            require_callable(function)
        except UsageError as error:
            error.add_note(_RUN_OR_CALL_HINT)
            raise
        unwrapped = function.func if isinstance(function, partial) else function
        name = tool or getattr(unwrapped, "__name__", "")
        if not name or name == "<lambda>":
            raise UsageError("this function has no name: pass the tool's name as tool=…")
        call = self._build_tool_call(name, arguments, call_id, timeout_ms, idempotency_key, self.name, terms, labels)
        call.event_id = new_opening_id(self._decision_timeout_ms)  # tells other planners how long this one waits
        validate_tool_functions({name: function})
        if failed is not None:
            require_predicate("failed", failed)
            function = with_result_check(function, ResultDeclaration(name, failed=failed).check_tool_result)
        owner_loop = get_owner_loop(self._connection)
        if owner_loop is None:
            return await self._run(call, function, idempotent)
        owner_loop.require_same_process()
        caller_loop = asyncio.get_running_loop()
        if caller_loop is not owner_loop.loop:
            function = LoopBoundFunction(function, caller_loop)
        return await owner_loop.run(self._run(call, function, idempotent))

    async def _run(self, call: ToolCall, function: ToolFunction, idempotent: bool) -> CallOutcome:
        """Run the call in a shielded task, which outlives a cancelled caller."""
        await require_write_access(self._connection, Result)
        subscription = CallSubscription(self._connection, call.call_id)
        task = asyncio.create_task(self._open_and_wait(self._create_driver(subscription), call, function, idempotent))
        try:
            return await asyncio.shield(task)
        finally:
            if task.done():
                subscription.close()
            else:
                self._tools.track(task)
                task.add_done_callback(_retrieve_exception)
                task.add_done_callback(lambda _: subscription.close())

    async def _open_and_wait(
        self, driver: CallDriver, call: ToolCall, function: ToolFunction, idempotent: bool
    ) -> CallOutcome:
        state = await driver.open(call, function, idempotent=idempotent)
        return self._require_readable(await driver.wait_for_outcome(state) if isinstance(state, Permit) else state)

    def _require_readable(self, state: Value) -> Value:
        if isinstance(state, Committed | Failed):
            require_decrypted(self._connection, state.payload)
        return state

    def _create_driver(self, subscription: CallSubscription) -> CallDriver:
        return CallDriver(self._connection, subscription, self.name, self._decision_timeout_ms, self._tools)

    # ---- building and submitting events ------------------------------------------------------------------------------

    async def _submit(self, event: Event) -> PermitOrOutcome:
        """Append an event. Return the call's resulting state, or Unknown if no decision arrives in time."""
        with CallSubscription(self._connection, event.call_id) as subscription:
            return await subscription.submit(event, self._decision_timeout_ms)

    def _build_state_query(self, call_id: str) -> Timeout:
        """The protocol has no query event. A Timeout that changes nothing gets a decision with the call's state."""
        require_type(str, call_id=call_id, example="outcome.call_id")
        return build_state_query(call_id, self.name, self._connection.now_ms())

    async def _submit_result(
        self, permit: Permit, outcome: Outcome, payload: bytes | None, reason: str = ""
    ) -> PermitOrOutcome:
        require_attribute(permit, "token", "permit", _PERMIT_HINT)
        event = build_result_event(permit, outcome, payload, self.name, self._connection.now_ms(), reason)
        return await self._submit(event)

    def _build_tool_call(
        self,
        tool: str,
        arguments: Body,
        call_id: str | None,
        timeout_ms: int,
        idempotency_key: str,
        runner: str,
        terms: Terms | None,
        labels: Mapping[str, str] | None,
    ) -> ToolCall:
        terms = terms or self._terms
        if call_id is None:
            call_id = mint()
        require_type(str, call_id=call_id, example='f"ship/{order_id}" or call_ids.mint()')
        try:
            require_text(tool=tool, runner=runner, idempotency_key=idempotency_key)
        except UsageError as error:
            if callable(tool):
                error.add_note(_RUN_OR_CALL_HINT)
            raise
        require_type(Terms, terms=terms, example='Terms(policy="COMPENSATE")')
        if labels:
            require_type(Mapping, labels=labels, example='{"order": "42"}')
            for name, value in labels.items():
                require_text(**{"a label's name": name, "a label's value": value})
        _validate_call_options(tool, timeout_ms, runner, idempotency_key, terms)
        return ToolCall(
            event_id=new_id(),
            call_id=call_id,
            tool=tool,
            arguments=as_payload(arguments),
            idempotency_key=idempotency_key,
            timeout_ms=timeout_ms,
            policy=terms.policy,
            orphans=terms.orphans,
            max_epochs=terms.max_epochs,
            runner=runner,
            source=self.name,
            occurred_at_ms=self._connection.now_ms(),
            labels=dict(labels or {}),
        )


def _retrieve_exception(task: "asyncio.Task[Any]") -> None:
    """Prevent asyncio's "exception was never retrieved" message for a task whose caller was cancelled."""
    if not task.cancelled():
        task.exception()


def _validate_call_options(tool: str, timeout_ms: int, runner: str, idempotency_key: str, terms: Terms) -> None:
    """Raise UsageError for values that the processor would reject as MALFORMED (protocol, *Admission*)."""
    if not tool or not runner:
        raise UsageError("tool and runner must not be empty")
    if type(timeout_ms) is not int or not 1 <= timeout_ms <= MAX_TIMEOUT_MS:
        raise UsageError(
            f"timeout_ms is {timeout_ms!r}: it must be a whole number from 1 to {MAX_TIMEOUT_MS} (30 days)"
        )
    if type(terms.max_epochs) is not int or not MIN_MAX_EPOCHS <= terms.max_epochs <= MAX_MAX_EPOCHS:
        allowed = f"{MIN_MAX_EPOCHS} to {MAX_MAX_EPOCHS}"
        raise UsageError(f"max_epochs is {terms.max_epochs!r}: it must be a whole number, {allowed}")
    if terms.policy is Policy.REPLAY and not idempotency_key:
        raise UsageError("policy REPLAY needs an idempotency_key, because the tool may run more than once")


def _may_still_change(state: PermitOrOutcome) -> bool:
    if isinstance(state, Committed | Failed | Compensated):
        return state.unsettled  # a late effect still awaits its undo
    return isinstance(state, Permit | Compensating)
