"""The demo's fenced scenario, built on the real client library.

A planner requests two seats, a gateway runs the tool, and a compensator frees the seat of the call that times out. The
application writes only what the processor has committed, so it ignores that call's late result. A connection wrapper
records all events and decisions for display.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from types import TracebackType

from epochfence.clients.compensator import CompensationRun, Compensator
from epochfence.clients.connections.interface import Appended, Batch, Connection, Watch
from epochfence.clients.connections.opening import connect
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.journal.file import MemoryJournal
from epochfence.clients.planner import Planner, Terms
from epochfence.demo import story
from epochfence.demo.journal import DemoRecordPosition
from epochfence.demo.naive import ScenarioContext
from epochfence.demo.world import ReservationState
from epochfence.errors import ClusterError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.topics import DECISIONS
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Orphans
from epochfence.system.tasks import timeout

_POLL_INTERVAL_S = 0.02


class _QuietCompensator(Compensator):
    """A compensator that sends no alerts, because the demo already displays the late success."""

    def _should_alert_for(self, tool: str) -> bool:
        return False


async def run_fenced_calls(context: ScenarioContext) -> None:
    """Run the on-time call, then the late call. Raises ClusterError if the scenario stalls."""
    settings = context.settings.model_copy(update={"bootstrap_servers": context.bootstrap, "log": None})
    # Enough for a one-off run. A gateway that must survive a crash needs a file journal.
    client_journal = MemoryJournal()
    async with connect(settings) as raw_connection:
        connection = _RecordingConnection(raw_connection, context)
        tool = _SeatTool(context)
        gateway = ToolGateway(connection, {story.TOOL: tool.reserve}, journal=client_journal)
        compensator = _QuietCompensator(connection, tool.free, journal=client_journal, settle_ms=None)
        async with gateway, compensator, Planner(connection) as planner, _run_application(connection, context):
            try:
                await _request_seat(planner, story.ON_TIME_CALL)
                await _wait_for_application(context, story.ON_TIME_CALL, "call 6 to be written down", steps=1)
                await _request_seat(planner, story.LATE_CALL)
                await _wait_for_application(context, story.LATE_CALL, "the late answer to be decided", steps=2)
            except BaseException:
                # After an error there is nothing to wait for or to undo.
                gateway.stop(grace_ms=0)
                compensator.stop(grace_ms=0)
                raise


async def _request_seat(planner: Planner, call: story.DemoCall) -> None:
    # The backend rejects cancelled keys, so an undo is final and a late success needs no second undo.
    terms = Terms(orphans=Orphans.REPORT)
    await planner.call(story.TOOL, call.seat, call_id=call.call_id, timeout_ms=call.deadline_ms, terms=terms)


async def _wait_for_application(
    context: ScenarioContext, call: story.DemoCall, description: str, *, steps: int
) -> None:
    condition = story.make_step_condition(context.journal, call.call_id, steps)  # the application has acted that often
    try:
        async with timeout(story.SCENARIO_TIMEOUT_S):
            while not condition():
                context.journal.raise_if_failed()
                await asyncio.sleep(_POLL_INTERVAL_S)
    except TimeoutError:
        message = f"the demo timed out after {story.SCENARIO_TIMEOUT_S:.0f} s waiting for {description}"
        raise ClusterError(message) from None


class _SeatTool:
    def __init__(self, context: ScenarioContext) -> None:
        self._context = context

    async def reserve(self, run: ToolRun) -> str:
        """Reserve the seat immediately. A slow call then withholds its result until the release is recorded."""
        call = story.CALLS_BY_ID[run.call_id]
        seat_map = self._context.seat_map
        description = f"takes {call.seat}{'; its answer is held up' if call.tool_is_slow else ''}"
        hold_seat = partial(seat_map.hold_seat, run.call_id, run.idempotency_key)
        self._context.journal.record_action(run.call_id, "tool", description, effect=hold_seat)
        if call.tool_is_slow:
            await asyncio.sleep(story.SLOW_RESULT_DELAY_MS / 1000)
            while seat_map.get_snapshot(run.call_id).record is not ReservationState.RELEASED:
                await asyncio.sleep(_POLL_INTERVAL_S)
        return f"{call.seat} is yours"

    async def free(self, run: CompensationRun) -> None:
        """Free the seat and cancel the call's idempotency key, so that no late request can reserve it again."""
        free_seat = partial(self._context.seat_map.free_seat, run.call_id, run.call_idempotency_key)
        description = f"frees {story.CALLS_BY_ID[run.call_id].seat}"
        self._context.journal.record_action(run.call_id, "compensator", description, effect=free_seat)


@asynccontextmanager
async def _run_application(connection: Connection, context: ScenarioContext) -> AsyncIterator[None]:
    """Apply committed decisions to the application's records in a background task."""

    async def apply_decisions() -> None:
        async for batch in connection.read({}):
            for committed in batch.decisions:
                story.apply_decision(context.journal, context.seat_map, committed.decision)

    task = asyncio.ensure_future(apply_decisions())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class _RecordingConnection:
    """A connection wrapper that records events and decisions in the scenario's journal.

    An event is recorded after it is appended, and a decision before any client acts on it. Both hold the same lock, so
    a decision never appears before its event.
    """

    def __init__(self, connection: Connection, context: ScenarioContext) -> None:
        self._connection = connection
        self._context = context
        self._lock = asyncio.Lock()
        self.prefix = connection.prefix
        self.partition_count = connection.partition_count
        self.decisions_topic_id = connection.decisions_topic_id
        self.written = connection.written
        self.now_ms = connection.now_ms
        self.decision = connection.decision
        self.tool_call = connection.tool_call

    async def append(self, event: Event) -> Appended:
        async with self._lock:
            appended = await self._connection.append(event)
            position = DemoRecordPosition(appended.topic.removeprefix(self.prefix), appended.partition, appended.offset)
            actor, description = _describe_event(event)
            self._context.journal.record_action(event.call_id, actor, description, send=lambda: position)
        return appended

    def watch(self, call_id: str) -> Watch:
        return _RecordingWatch(self._connection.watch(call_id), self)

    async def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        async for batch in self._connection.read(start):
            for committed in batch.decisions:
                await self.record_decision(committed)
            yield batch

    async def record_decision(self, committed: CommittedDecision) -> None:
        async with self._lock:
            position = DemoRecordPosition(DECISIONS, committed.partition, committed.offset)
            self._context.journal.record_decision(committed.decision, position)


class _RecordingWatch(Watch):
    def __init__(self, watch: Watch, connection: _RecordingConnection) -> None:
        self._watch = watch
        self._connection = connection

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._watch.__exit__(exc_type, error, traceback)

    async def next(self) -> CommittedDecision:
        committed = await self._watch.next()
        await self._connection.record_decision(committed)
        return committed


def _describe_event(event: Event) -> tuple[str, str]:
    """Return (actor, description) for an event."""
    call = story.CALLS_BY_ID[event.call_id]
    if isinstance(event, ToolCall):
        return "planner", f"asks for {call.seat}, deadline {event.timeout_ms} ms"
    if isinstance(event, Timeout):
        return "planner", f"deadline is over: asks to end epoch {event.epoch}"
    if isinstance(event, Compensation):
        return "compensator", f"answers {event.outcome} for epoch {event.epoch}"
    assert isinstance(event, Result)
    action = "the late answer arrives:" if call.tool_is_slow else "answers"
    return "tool", f"{action} {event.outcome} for epoch {event.epoch}"
