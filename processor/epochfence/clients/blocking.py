"""Blocking wrappers around the async clients, with the same names, for programs without an event loop.

The connection runs an event loop in a background thread. All its clients run there, and are safe to share between
threads. Tools may be sync or async; synchronous ones run in worker threads.

Example:

    from epochfence.clients.blocking import Planner, connect

    def reserve(run):
        return b"reserved " + run.arguments

    with connect() as connection, Planner(connection, "agent") as planner:
        assert planner.run(reserve, b"seat 12").payload == b"reserved seat 12"
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Required, Self, TypedDict, TypeVar, Unpack

from epochfence.clients import compensator, gateway, planner
from epochfence.clients.attention import AttentionFunction
from epochfence.clients.compensator import CompensationFunction
from epochfence.clients.connections import opening
from epochfence.clients.connections.interface import Connection, ConnectionClosedError, OwnerLoop
from epochfence.clients.dispatch_loop import GRACE_MS, DispatchLoop
from epochfence.clients.function_runner import ToolFunction
from epochfence.clients.journal.interfaces import Journal
from epochfence.clients.misuse import require_attribute
from epochfence.clients.planner import Terms
from epochfence.clients.reading import decision_reader
from epochfence.clients.reading.decision_filter import EVERY_DECISION, DecisionFilter
from epochfence.clients.tool_errors.declaration import NoEffectOption
from epochfence.errors import MisplacedError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.system.event_loops import (
    event_loop,
    find_running_loop,
    wait_for_coroutine,
)
from epochfence.system.interrupts import BlockInterrupter
from epochfence.system.introspection import lazy_type

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from epochfence.clients.reading.sql_view import Handler
    from epochfence.settings import Settings
else:
    Engine = lazy_type("sqlalchemy", "Engine")
    Handler = lazy_type("epochfence.clients.reading.sql_view", "Handler")
    Settings = lazy_type("epochfence.settings", "Settings")

_INTERRUPT_DELAY_S = 0.5

Value = TypeVar("Value")
Parameters = ParamSpec("Parameters")


class BlockingConnection:
    """A connection whose event loop runs in a background thread. Use `connect` to open one."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: Connection) -> None:
        self.connection = connection
        self.home = OwnerLoop(loop)
        self._loop = loop

    def wait_for(self, work: Coroutine[Any, Any, Value]) -> Value:
        """Run a coroutine in the connection's thread and return its result. KeyboardInterrupt cancels it.

        Raises MisplacedError in a forked process or in the connection's own thread, where it would deadlock.
        """
        try:
            self.home.require_same_process()
            if find_running_loop() is self._loop:
                raise MisplacedError(
                    "a blocking client was called in a coroutine that its own thread runs, and would wait for itself. "
                    "Write a plain function (`def`, not `async def`), or await an `epochfence.clients.Planner` on "
                    "`connection.connection`"
                )
        except MisplacedError:
            work.close()
            raise
        return wait_for_coroutine(work, self._loop, closed_error=ConnectionClosedError)

    def soon(self, act: Callable[..., object], *args: object) -> None:
        """Call a function in the connection's thread, without waiting for it."""
        self._loop.call_soon_threadsafe(act, *args)


@contextmanager
def connect(settings: "Settings | str | None" = None) -> Iterator[BlockingConnection]:
    """Open a connection to a log, with an event loop in a thread of its own, and close both at the end.

    `settings` is a Settings object, `file:PATH` or `host:port`. None means `epochfence.toml` and the environment. It
    raises the errors of `epochfence.clients.connect`.
    """
    with event_loop() as loop:
        context_manager = opening.connect(settings)
        entered = asyncio.run_coroutine_threadsafe(context_manager.__aenter__(), loop)
        connection = BlockingConnection(loop, entered.result())
        try:
            yield connection
        finally:
            if connection.home.is_current_process:  # not in a forked child
                asyncio.run_coroutine_threadsafe(context_manager.__aexit__(None, None, None), loop).result()


def _unwrap(connection: BlockingConnection) -> Connection:
    expected = "the connection from `with blocking.connect(...) as connection`"
    require_attribute(connection, attribute="connection", name="connection", expected=expected)
    return connection.connection


def waiting(
    method: "Callable[Concatenate[planner.Planner, Parameters], Coroutine[Any, Any, Value]]",
) -> "Callable[Concatenate[Planner, Parameters], Value]":
    """Wrap a method of the async planner as a blocking method with the same signature."""

    @wraps(method)
    def wait(self: "Planner", /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Value:
        return self._connection.wait_for(method(self._planner, *args, **kwargs))

    return wait


class Planner:
    """Opens calls and waits for their outcomes. The blocking version of `epochfence.clients.Planner`."""

    def __init__(
        self,
        connection: BlockingConnection,
        name: str = "planner",
        *,
        terms: Terms = Terms(),  # noqa: B008 - it is frozen
        answer_timeout_ms: int = 10_000,
        compensated_elsewhere: bool = False,
    ) -> None:
        self._connection = connection
        self._planner = planner.Planner(
            _unwrap(connection),
            name,
            terms=terms,
            answer_timeout_ms=answer_timeout_ms,
            compensated_elsewhere=compensated_elsewhere,
        )

    def __enter__(self) -> "Planner":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if self._connection.home.is_current_process:
            self.close()

    close = waiting(planner.Planner.close)
    open = waiting(planner.Planner.open)
    complete = waiting(planner.Planner.complete)
    fail = waiting(planner.Planner.fail)
    give_up = waiting(planner.Planner.give_up)
    timeout = waiting(planner.Planner.timeout)
    cancel = waiting(planner.Planner.cancel)
    resume = waiting(planner.Planner.resume)
    wait = waiting(planner.Planner.wait)
    settled = waiting(planner.Planner.settled)
    call = waiting(planner.Planner.call)
    run = waiting(planner.Planner.run)


class _DispatchClient:
    """A gateway or a compensator. It runs in the connection's thread while the `with` block runs.

    If it fails, it interrupts a block in the main thread, and the `with` statement raises its error. Other threads
    cannot be interrupted, so use `run` there.
    """

    def __init__(self, connection: BlockingConnection, client: DispatchLoop) -> None:
        self._connection = connection
        self._client = client
        self._interrupter = BlockInterrupter()

    def __enter__(self) -> Self:
        self._connection.wait_for(self._start())
        self._interrupter.arm()
        return self

    async def _start(self) -> None:
        await self._client.__aenter__()
        run_task = self._client.tasks[0]
        run_task.add_done_callback(self._interrupt_if_failed)

    def _interrupt_if_failed(self, run_task: "asyncio.Task[None]") -> None:
        if not run_task.cancelled() and run_task.exception() is not None:
            # The delay lets a failure at the start wait until the block has begun.
            run_task.get_loop().call_later(_INTERRUPT_DELAY_S, self._interrupter.interrupt)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        """Stop the client, and re-raise its error if it failed."""
        self._interrupter.disarm()
        if self._connection.home.is_current_process:
            self._connection.wait_for(self._client.__aexit__(kind, error, at))

    def run(self) -> None:
        """Run until another thread calls `stop`. Use this or the `with` block."""
        self._connection.wait_for(self._client.run())

    def stop(self, grace_ms: int = GRACE_MS) -> None:
        """Request a shutdown without waiting. Functions still running after `grace_ms` are cancelled."""
        self._connection.soon(self._client.stop, grace_ms)


class _DispatchOptions(TypedDict, total=False):
    journal: Required[Journal]
    name: str
    concurrency: int | None
    concurrency_per_tool: int | None


class _GatewayOptions(_DispatchOptions, total=False):
    runner: str
    idempotent: Collection[str]
    unknown_tools: Literal["leave", "fail"]
    no_effect: NoEffectOption | Mapping[str, NoEffectOption]
    refused: gateway.ResultOption
    failed: gateway.ResultOption
    compensated_elsewhere: bool


class _CompensatorOptions(_DispatchOptions, total=False):
    settle_ms: int | Mapping[str, int] | None
    retry_first_ms: int
    retry_max_ms: int
    is_ours: Callable[[str], bool] | None
    on_attention: AttentionFunction | None


class ToolGateway(_DispatchClient):
    """Runs the functions in `tools` for the calls of its runner. It has the options of `clients.ToolGateway`."""

    def __init__(
        self, connection: BlockingConnection, tools: Mapping[str, ToolFunction], **options: Unpack[_GatewayOptions]
    ) -> None:
        super().__init__(connection, gateway.ToolGateway(_unwrap(connection), tools, **options))


class Compensator(_DispatchClient):
    """Undoes aborted calls. Takes the options of `epochfence.clients.Compensator`."""

    def __init__(
        self,
        connection: BlockingConnection,
        handlers: Mapping[str, CompensationFunction] | CompensationFunction,
        **options: Unpack[_CompensatorOptions],
    ) -> None:
        self._compensator = compensator.Compensator(_unwrap(connection), handlers, **options)
        super().__init__(connection, self._compensator)

    def register(self, tool: str, function: CompensationFunction) -> None:
        """Set the tool's undo function. It also applies to calls that are already waiting."""
        self._compensator.register(tool, function)


class Decisions:
    """Reads the decisions that match the filter `wanted`. The blocking version of `epochfence.clients.Decisions`."""

    def __init__(self, connection: BlockingConnection, wanted: DecisionFilter = EVERY_DECISION) -> None:
        self._connection = connection
        self._decisions = decision_reader.Decisions(_unwrap(connection), wanted)

    def read(self, start: Mapping[int, int] | None = None, *, follow: bool = True) -> Iterator[CommittedDecision]:
        """Yield decisions as they are committed. Close the iterator to stop following the log."""
        decisions = self._decisions.read(start, follow=follow)
        try:
            while True:
                try:
                    yield self._connection.wait_for(_next(decisions))
                except StopAsyncIteration:
                    return
        finally:
            # The garbage collector may get here after the connection has closed, in its thread, or in a forked child.
            with suppress(ConnectionClosedError, MisplacedError):
                self._connection.wait_for(_close(decisions))

    def apply(
        self, engine: "Engine", handler: "Handler", *, view: str, follow: bool = True, shared: bool = False
    ) -> None:
        """Commit the writes of `handler(connection, decision)` exactly once for each decision. It runs in a thread."""
        self._connection.wait_for(self._decisions.apply(engine, handler, view=view, follow=follow, shared=shared))


async def _next(decisions: AsyncIterator[CommittedDecision]) -> CommittedDecision:
    return await anext(decisions)


async def _close(decisions: AsyncIterator[CommittedDecision]) -> None:
    if isinstance(decisions, AsyncGenerator):
        await decisions.aclose()
