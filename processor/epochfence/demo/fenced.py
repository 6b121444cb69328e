"""The demo's fenced scenario, built on the real client library.

A planner requests two seats, a gateway runs the tool, and a compensator frees the seat of the call that times out. The
application writes only what the processor has committed, so it ignores that call's late result. A connection wrapper
records all events and decisions for display.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from types import TracebackType

from epochfence.clients.compensator import CompensationRun, Compensator
from epochfence.clients.connections.interface import Appended, Batch, Connection, Watch
from epochfence.clients.connections.opening import connect
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.journal.file import MemoryJournal
from epochfence.clients.planner import Planner, Terms
from epochfence.demo.journal import RecordPlace
from epochfence.demo.naive import Scene
from epochfence.demo.story import CALLS, IN_TIME, LATE, SLOW_ANSWER_MS, TOOL, DemoCall, conclude, writes
from epochfence.demo.world import ReservationState
from epochfence.errors import ClusterError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.topics import DECISIONS
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Orphans
from epochfence.system.asyncio_compat import timeout

_LOOK_S = 0.02
_SCENE_TIMEOUT_S = 45.0


class _QuietCompensator(Compensator):
    """A compensator that sends no alerts, because the demo already displays the late success."""

    def _has_handler(self, tool: str) -> bool:
        return False


async def act_fenced(scene: Scene) -> None:
    """Run the on-time call, then the late call. Raises ClusterError if the scenario stalls."""
    settings = scene.settings.model_copy(update={"bootstrap_servers": scene.bootstrap, "log": None})
    # Enough for a one-off run. A gateway that must survive a crash needs a file journal.
    memory = MemoryJournal()
    async with connect(settings) as silent:
        connection = _Telling(silent, scene)
        gateway = ToolGateway(connection, {TOOL: _SeatTool(scene).reserve}, journal=memory)
        compensator = _QuietCompensator(connection, _SeatUndo(scene).free, journal=memory)
        async with gateway, compensator, Planner(connection) as planner, _record_keeper(connection, scene):
            try:
                await _ask(planner, IN_TIME)
                await _until(scene, writes(scene.journal, IN_TIME.call_id, 1), "call 6 to be written down")
                await _ask(planner, LATE)
                await _until(scene, writes(scene.journal, LATE.call_id, 2), "the late answer to be decided")
            except BaseException:
                # After an error there is nothing to wait for or to undo.
                gateway.stop(grace_ms=0)
                compensator.stop(grace_ms=0)
                raise


async def _ask(planner: Planner, call: DemoCall) -> None:
    # The backend rejects cancelled keys, so an undo is final and a late success needs no second undo.
    terms = Terms(orphans=Orphans.REPORT)
    await planner.call(TOOL, call.seat, call_id=call.call_id, timeout_ms=call.deadline_ms, terms=terms)


async def _until(scene: Scene, seen: Callable[[], bool], what: str) -> None:
    try:
        async with timeout(_SCENE_TIMEOUT_S):
            while not seen():
                scene.journal.raise_if_over()
                await asyncio.sleep(_LOOK_S)
    except TimeoutError:
        raise ClusterError(f"the demo waited {_SCENE_TIMEOUT_S:.0f} s in vain for {what}") from None


class _SeatTool:
    """Reserves the seat immediately. A slow call then withholds its result until the release is recorded."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene

    async def reserve(self, run: ToolRun) -> str:
        call = CALLS[run.call_id]
        world = self._scene.world
        journal = self._scene.journal
        what = f"takes {call.seat}{'; its answer is held up' if call.tool_is_slow else ''}"
        journal.tell(run.call_id, "tool", what, act=lambda: world.hold_seat(run.call_id, run.idempotency_key))
        if call.tool_is_slow:
            await asyncio.sleep(SLOW_ANSWER_MS / 1000)
            while world.seen_by(run.call_id).record is not ReservationState.RELEASED:
                await asyncio.sleep(_LOOK_S)
        return f"{call.seat} is yours"


class _SeatUndo:
    """Frees the seat and cancels the call's idempotency key, so that no late request can reserve it again."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene

    async def free(self, run: CompensationRun) -> None:
        world = self._scene.world
        key = run.call_idempotency_key
        what = f"frees {CALLS[run.call_id].seat}"
        self._scene.journal.tell(run.call_id, "compensator", what, act=lambda: world.free_seat(run.call_id, key))


@asynccontextmanager
async def _record_keeper(connection: Connection, scene: Scene) -> AsyncIterator[None]:
    """Apply committed decisions to the application's records in a background task."""

    async def keep() -> None:
        async for batch in connection.read({}):
            for found in batch.decisions:
                conclude(scene.journal, scene.world, found.decision)

    task = asyncio.ensure_future(keep())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class _Telling:
    """A connection wrapper that records events and decisions in the scenario's journal.

    An event is recorded after it is appended, and a decision before any client acts on it. Both hold the same lock, so
    a decision never appears before its event.
    """

    def __init__(self, connection: Connection, scene: Scene) -> None:
        self._connection = connection
        self._scene = scene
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
            at = await self._connection.append(event)
            place = RecordPlace(at.topic.removeprefix(self.prefix), at.partition, at.offset)
            who, what = _in_words(event)
            self._scene.journal.tell(event.call_id, who, what, send=lambda: place)
        return at

    def watch(self, call_id: str) -> Watch:
        return _TellingWatch(self._connection.watch(call_id), self)

    async def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        async for batch in self._connection.read(start):
            for found in batch.decisions:
                await self.tell(found)
            yield batch

    async def tell(self, found: CommittedDecision) -> None:
        async with self._lock:
            self._scene.journal.tell_decision(found.decision, RecordPlace(DECISIONS, found.partition, found.offset))


class _TellingWatch(Watch):
    def __init__(self, watch: Watch, telling: _Telling) -> None:
        self._watch = watch
        self._telling = telling

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._watch.__exit__(kind, error, at)

    async def next(self) -> CommittedDecision:
        found = await self._watch.next()
        await self._telling.tell(found)
        return found


def _in_words(event: Event) -> tuple[str, str]:
    """Return (actor, description) for an event."""
    call = CALLS[event.call_id]
    if isinstance(event, ToolCall):
        return "planner", f"asks for {call.seat}, deadline {event.timeout_ms} ms"
    if isinstance(event, Timeout):
        return "planner", f"deadline is over: asks to end epoch {event.epoch}"
    if isinstance(event, Compensation):
        return "compensator", f"answers {event.outcome} for epoch {event.epoch}"
    assert isinstance(event, Result)
    said = "the late answer arrives:" if call.tool_is_slow else "answers"
    return "tool", f"{said} {event.outcome} for epoch {event.epoch}"
