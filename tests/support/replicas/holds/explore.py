"""Three explorations. Each run begins with two conversations, which have made any two of the blocks.

| exploration | the runs | the checks |
|---|---|---|
| `in_turn` | every sequence of two requests, then a rollback of everything | shop, order, report and preview |
| `at_once` | two requests on two replicas; the first pauses or crashes before each step | the shop, and answers |
| `forgetting` | a request crashes before each of its steps, and no replica runs for two days | the shop, or an alarm |
"""

import asyncio
import logging
import random
from collections.abc import Callable, Iterator
from functools import partial
from itertools import permutations, product
from typing import NamedTuple

import structlog

from epochfence.agents import NotDone
from epochfence.clients.ledgers import Ledgers
from tests.support.replicas.holds.world import BLOCKS, Replica, Request, World, effects_of, model_of
from tests.support.replicas.machines import MachinesLoop, RightsOfEachMachine, outside
from tests.support.simulation import isolated_runner

_ROLL_BACK_A, _ROLL_BACK_B = Request("rollback", "a"), Request("rollback", "b")
_PAUSE_S, _REST_S, _PATIENCE_S, _TWO_DAYS_S = 2.0, 60, 600, 2 * 24 * 3600

_RACES = [
    *(("held", "held", (), pair) for pair in permutations([_ROLL_BACK_A, _ROLL_BACK_B])),
    ("siblings", "held-kit", (), (_ROLL_BACK_A, _ROLL_BACK_B)),
    ("siblings", "held-kit", (), (_ROLL_BACK_B, _ROLL_BACK_A)),
    ("nested", "held", (), (_ROLL_BACK_A, _ROLL_BACK_A)),
    ("nested", "held", (), (Request("undo", call=0), _ROLL_BACK_B)),
    *(("held", "bare", (), pair) for pair in permutations([_ROLL_BACK_A, Request("book", "held")])),
    *(("kit", "held", (_ROLL_BACK_A,), pair) for pair in permutations([_ROLL_BACK_B, Request("book", "held-kit")])),
    *(("kit", "bare", (), pair) for pair in permutations([_ROLL_BACK_A, Request("book", "held-kit")])),
    *(("kit", "held-kit", (), pair) for pair in permutations([_ROLL_BACK_A, Request("undo", call=0)])),
    *(("kit", "bare", (), pair) for pair in permutations([_ROLL_BACK_A, Request("book", "failing")])),
]
"""Two blocks, the requests that come first, and the two requests that meet."""
_INTERRUPTED = [
    ("nested", "held", (_ROLL_BACK_B,), _ROLL_BACK_A),
    ("kit", "held-kit", (_ROLL_BACK_A,), _ROLL_BACK_B),
    ("siblings", "held", (), _ROLL_BACK_A),
    ("held", "nested", (_ROLL_BACK_A,), Request("undo", call=3)),
    ("bare", "bare", (), Request("book", "held")),
]


class Run(NamedTuple):
    """One run. `play` returns its faults."""

    name: str
    scene: Callable

    def play(self) -> list[str]:
        return [f"{self.name}: {fault}" for fault in _in_virtual_time(self.scene)]


def _in_virtual_time(scene):
    logs = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))

    async def play():
        stage = _Stage()
        try:
            async with asyncio.timeout(_PATIENCE_S) as stage.patience:
                return await scene(stage)
        except TimeoutError:
            return [f"it does not end. Not over: {stage.world.unfinished}"]
        except NotDone as error:
            return [f"a caller gets {error!r}"]
        finally:
            stage.end()

    try:
        with isolated_runner(MachinesLoop, random.Random(0), RightsOfEachMachine()) as runner:
            return runner.run(play())
    finally:
        structlog.configure(**logs)


class _Stage:
    def __init__(self):
        self.world, self.replicas, self._ends = World(), [], asyncio.Event()

    async def replica(self):
        self.replicas.append(await Replica(self.world, str(len(self.replicas))).start(self._ends))
        return self.replicas[-1]

    async def set_up(self, first, second, earlier, count):
        """Start replicas, and let them make the blocks and the earlier requests. Returns a function for a model."""
        replicas = [await self.replica() for _ in range(count)]
        await replicas[0].do(Request("book", first), "a")
        await replicas[-1].do(Request("book", second), "b")
        for request in earlier:
            await replicas[-1].do(request)
        await asyncio.sleep(1)

        def model_after(*requests):
            model = model_of(first, second)
            for request in (*earlier, *requests):
                request.on(model)
            return model

        return model_after

    def faults_of_the_log(self):
        world = self.world
        unfinished = [f"{call_id} is not over" for call_id in world.unfinished]
        return [*unfinished, *map(str, world.cluster.prove().findings)]

    def end(self):
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        for replica in self.replicas:
            replica.machine.go_on()
        self._ends.set()


# ---- one request after another --------------------------------------------------------------------------------------


def in_turn() -> Iterator[Run]:
    for first, second in product(BLOCKS, repeat=2):
        calls = model_of(first, second).calls
        requests = [_ROLL_BACK_A, _ROLL_BACK_B, Request("book", "held-kit"), Request("book", "failing")]
        requests += [Request("undo", call=number) for number in range(len(calls))]
        inner = [number for number, call in enumerate(calls) if call.conversation == "a" and call.outer]
        requests += [Request("rollback", "a", number) for number in inner[:1]]
        for pair in permutations(requests, 2):
            name = f"{first} and {second}, then {pair[0]}, then {pair[1]}"
            yield Run(name, partial(_in_turn, first, second, pair))


async def _in_turn(first, second, requests, stage):
    model = (await stage.set_up(first, second, (), 2))()
    last = [Request("rollback", "c")] * any(request.do == "book" for request in requests)
    for number, request in enumerate([*requests, _ROLL_BACK_B, _ROLL_BACK_A, *last]):
        replica = stage.replicas[number % 2]
        if request.do == "book":
            request.on(model)
            await replica.do(request)
            faults = []
        else:
            faults = await _take_back(stage.world, replica, model, request)
        if stage.world.effects != effects_of(model):
            faults.append(f"the shop has {dict(stage.world.effects)}, and the model {dict(effects_of(model))}")
        if faults:
            return [f"at `{request}`, {fault}" for fault in faults]
    await asyncio.sleep(5)
    return [*(["the shop is not empty"] if stage.world.shop else []), *stage.faults_of_the_log()]


async def _take_back(world, replica, model, request):
    """Do a request in the world and in the model. Returns the differences in the preview, the report and the order."""
    id_of = dict(zip(model.calls, world.started, strict=True))
    stood = [call for call in model.calls if not call.is_gone]
    asked = request.on(model)
    goes = {id_of[call] for call in stood if call.is_gone}
    gone = {id_of[call] for call in model.calls if call.is_gone}
    left = {id_of[call] for call in asked if not call.is_gone}
    (preview, has_written), undone_before = await world.preview(request), len(world.undone)
    report = await replica.do(request)
    shown = {state: {call for call in preview if preview[call] == state} for state in ("to undo", "cannot be undone")}
    undone, not_undone = ({line.call_id for line in lines} for lines in (report.undone, report.not_undone))
    if request.do == "undo":  # it names the call, and the keyed calls that stay or that others have opened
        goes &= {id_of[call] for call in asked} | shown["to undo"]
        left |= {id_of[call] for call in stood if not call.is_gone and call.kind == "keyed"} & not_undone
    in_order = [world.started.index(call) for call in world.undone[undone_before:]]
    if request.do == "undo" and in_order[-1:] == [request.call]:
        in_order.pop()  # its own effect goes after all that it has held
    checks = {
        "the preview has written to a ledger": not has_written,
        f"the preview would undo {shown['to undo']}, and the model {goes}": shown["to undo"] == goes,
        f"the preview leaves {shown['cannot be undone']}, and the model {left}": shown["cannot be undone"] == left,
        f"the report has undone {undone}, and the model {goes}": goes <= undone <= gone,
        f"the report leaves {not_undone}, and the model {left}": not_undone == left,
        f"the calls {in_order} are not undone once each, newest first": in_order == sorted(set(in_order))[::-1],
    }
    return [fault for fault, holds in checks.items() if not holds]


# ---- two requests at once -------------------------------------------------------------------------------------------


def _steps_of(first, second, earlier, request):
    """The number of requests to the log and the shop that a replica makes for a request."""

    async def count(stage):
        await stage.set_up(first, second, earlier, 1)
        made = stage.replicas[0].machine.requests
        before = len(made)
        await stage.replicas[0].do(request)
        return len(made) - before

    return _in_virtual_time(count)


def at_once() -> Iterator[Run]:
    for first, second, earlier, pair in _RACES:
        for at, pause_s in product(range(_steps_of(first, second, earlier, pair[0])), (_PAUSE_S, None)):
            stop = f"{'pauses' if pause_s else 'crashes'} before step {at}"
            name = f"{first} and {second}, {len(earlier)} earlier, `{pair[0]}` {stop}, `{pair[1]}`"
            yield Run(name, partial(_at_once, first, second, earlier, pair, at, pause_s))


async def _interrupt(replica, request, at, pause_s):
    """Start a request, and return its task when its replica stands still."""
    replica.machine.stop_before(len(replica.machine.requests) + at, pause_s)
    task = replica.do(request)
    await asyncio.wait([task, outside(replica.machine.stopped.wait())], return_when=asyncio.FIRST_COMPLETED)
    return task


async def _at_once(first, second, earlier, pair, at, pause_s, stage):
    model_after, world = await stage.set_up(first, second, earlier, 2), stage.world
    interrupted = await _interrupt(stage.replicas[0], pair[0], at, pause_s)
    ends, orders = {}, [pair, pair[::-1]]
    try:
        ends[pair[1]] = await stage.replicas[1].do(pair[1])
    except NotDone:
        if pause_s is not None:
            raise
        orders = [pair[:1]]  # the block has passed its deadline while it waited for the turn of the dead replica
    faults = _untrue(ends[pair[1]], world) if pair[1].do != "book" else []
    if pause_s is not None:
        ends[pair[0]] = await interrupted
        faults += _untrue(ends[pair[0]], world) if pair[0].do != "book" else []
    elif pair[0].do == "book":
        orders.append(pair[1:])  # it is undone, unless it has ended
    else:
        await asyncio.sleep(_REST_S)
        await stage.replicas[1].do(pair[0])  # the caller asks the other replica
    await asyncio.sleep(_REST_S)
    if world.effects not in [effects_of(model_after(*order)) for order in orders]:
        faults.append(f"the shop has {dict(world.effects)}, which no order of the two requests gives")
    for request, relied_on in ends.items():
        if request.do == "book" and (lost := set(relied_on) - world.shop.keys()):
            faults.append(f"a caller holds {lost}, and the shop lacks it")
    return faults + stage.faults_of_the_log()


def _untrue(report, world):
    return [f"{line.call_id} is reported as undone, and stands" for line in report.undone if line.call_id in world.shop]


# ---- forgetting -----------------------------------------------------------------------------------------------------


def forgetting() -> Iterator[Run]:
    for first, second, earlier, request in _INTERRUPTED:
        for at in range(_steps_of(first, second, earlier, request)):
            name = f"{first} and {second}, {len(earlier)} earlier, `{request}` crashes before step {at}, two days pass"
            yield Run(name, partial(_forgetting, first, second, earlier, request, at))


async def _forgetting(first, second, earlier, request, at, stage):
    model_after, world = await stage.set_up(first, second, earlier, 1), stage.world
    undone_before = list(world.undone)
    await _interrupt(stage.replicas[0], request, at, None)
    await asyncio.sleep(1)
    has_undone = world.undone != undone_before
    has_begun = bool(world.unfinished) or has_undone
    stage.patience.reschedule(stage.patience.when() + _TWO_DAYS_S)
    await asyncio.sleep(_TWO_DAYS_S)
    async with world.cluster.connect() as connection:
        for name in "abcdefgh":  # the log's time moves only with events
            await Ledgers(connection, "clock").head(name)
    await stage.replica()
    await asyncio.sleep(_REST_S)
    if any(record.may_stand for record in world.cluster.records()):
        # Only a crash before the notes are written may cost a person's time.
        return ["a person is needed, although an undo had begun"] * (has_undone and request.do != "book")
    is_done = has_begun and request.do != "book"
    expected = effects_of(model_after(request) if is_done else model_after())
    faults = [f"the shop has {dict(world.effects)}, and the model {dict(expected)}"] * (world.effects != expected)
    repeated = len(world.undone) - len(set(world.undone))
    return [*faults, *["more than the interrupted undo is repeated"] * (repeated > 1), *stage.faults_of_the_log()]


EXPLORATIONS = {"in-turn": in_turn, "at-once": at_once, "forgetting": forgetting}
