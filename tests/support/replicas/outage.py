"""Plays the events of an outage in every order, and judges the backend.

One request hangs while the backend is down, and its undos fail. Then come, in any order: the escalation, the backend's
recovery, an operator's `resolve`, a restart of the agent, the landing of the request, and its late answer.

    python -m tests.support.replicas.outage [TOOL]... [--every N]
"""

import argparse
import asyncio
import logging
import random
import sys
from collections import Counter
from contextlib import suppress
from itertools import permutations, product
from typing import NamedTuple

import structlog

from epochfence.agents import Fence, NotDone, fenced
from epochfence.calls.tools import PersonNeeded
from epochfence.clients import MemoryJournal
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.clients.round_trip import new_id
from epochfence.conventions.endings import Closer
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State, state_of_record
from epochfence.testing import MemoryCluster
from tests.support.replicas.machines import Machine, MachinesLoop, RightsOfEachMachine
from tests.support.simulation import isolated_runner

EVENTS = ("escalate", "recover", "resolve", "restart", "land", "answer")
ORDERS = [order for order in permutations(EVENTS) if order.index("land") < order.index("answer")]
RESOLUTIONS = ("compensate_again", "no_effect", "keep")
RESTARTS = ("journal", "snapshot")
GAPS_S = (0.02, 20)
"""The short gap lets an event overtake the fence's reaction to the one before."""
TOOLS = {
    "plain": {},
    "refusing": {},
    "keyed": {"key": "parcel"},
    "resource": {"resource": lambda args: args["parcel"]},
    "idempotent": {"idempotent": True},
    "finishing": {"in_doubt": "finish", "idempotent": True},
}
_ESCALATION_S = 20
_REST_S = 15
_LONGEST_BACKOFF_S = 300


class Case(NamedTuple):
    tool: str
    order: tuple
    resolution: str
    restart: str = "journal"
    gap_s: float = 20


def list_cases(tool):
    """All cases of a tool, shuffled so that every n-th is a fair sample."""
    cases = [Case(tool, *rest) for rest in product(ORDERS, RESOLUTIONS, RESTARTS, GAPS_S)]
    random.Random(tool).shuffle(cases)
    return cases


def play(case):
    """The faults of one run. The same for the same case."""
    logs = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        with (
            isolated_runner(MachinesLoop, random.Random(0), RightsOfEachMachine()) as runner,
            MemoryJournal() as journal,
        ):
            return runner.run(_Outage(case, journal).play())
    finally:
        structlog.configure(**logs)


class _Outage:
    def __init__(self, case, journal):
        self._case = case
        self._journal = journal if case.restart == "journal" else None
        self._cluster = MemoryCluster(1, snapshot_interval=1)
        self._machines = []
        self._may_answer = asyncio.Event()
        self._ends = asyncio.Event()
        self._errors = []
        self._is_up = False
        self._has_parcel = False
        self._is_kept = False
        self._was_refused_since_answer = False

    async def play(self):
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: self._errors.append(repr(context.get("exception"))))
        async with self._cluster.connect() as self._connection:
            await self._start_agent()
            self._machines[0].start(self._order(self._fence, self._ship))
            await asyncio.sleep(3)
            (record,) = self._cluster.records()
            self._call_id = record.call_id
            for event in self._case.order:
                await getattr(self, f"_{event}")()
                await asyncio.sleep(self._case.gap_s)
            await self._rest()
            faults = list(self._judge())
            loop.set_exception_handler(lambda *_: None)
            for machine in self._machines:
                machine.go_on()
            self._ends.set()
            return faults

    async def _rest(self):
        for _ in range(_LONGEST_BACKOFF_S // _REST_S + 2):
            await asyncio.sleep(_REST_S)
            if not self._view().state.is_open or self._is_kept:
                return

    async def _start_agent(self):
        machine = Machine(f"agent {len(self._machines)}")
        self._machines.append(machine)
        opened = asyncio.Event()

        async def cancel(undo):
            await machine.request("cancel", self._cancel)

        @fenced(undo=cancel, timeout=2, settle=1, deferred=True, **TOOLS[self._case.tool])
        async def ship(parcel: str) -> str:
            await self._may_answer.wait()
            return "shipped"

        async def live():
            async with (
                machine.connect(self._cluster) as connection,
                Fence.open([ship], connection=connection, journal=self._journal, tenant=None) as self._fence,
            ):
                opened.set()
                await self._ends.wait()

        self._ship = ship
        machine.start(live())
        await opened.wait()

    async def _order(self, fence, ship):
        with fence.step("order", step=1, tool_call_id="a"), suppress(NotDone):
            await ship("box")

    async def _cancel(self):
        if self._is_up:
            self._has_parcel = False
        elif self._case.tool == "refusing":
            self._was_refused_since_answer = self._view().tool_outcome is Outcome.SUCCESS
            raise PersonNeeded("the depot is closed")
        else:
            raise ConnectionError("503")

    def _view(self):
        return CallView.of(self._call_id, (found.decision for found in self._cluster.decisions(self._call_id)))

    # ---- the events -------------------------------------------------------------------------------------------------

    async def _escalate(self):
        if not self._is_up:
            await asyncio.sleep(_ESCALATION_S)

    async def _recover(self):
        self._is_up = True

    async def _resolve(self):
        """The operator acts on an escalated call only, and says `no_effect` after looking at the backend."""
        if self._view().state is not State.NEEDS_A_PERSON:
            return
        if self._case.resolution == "no_effect":
            self._has_parcel = False
        with suppress(NothingToResolveError):
            async for _ in getattr(Operator(self._connection, "ann"), self._case.resolution)(self._call_id):
                pass
        self._is_kept = self._view().kept_by is Closer.PERSON

    async def _restart(self):
        self._machines[-1].stand_still()
        await self._start_agent()

    async def _land(self):
        self._has_parcel = True

    async def _answer(self):
        """After a restart, the answer is the last act of the old process."""
        self._may_answer.set()
        if len(self._machines) > 1:
            token = 1, self._view().incarnation
            answer = new_id(), Outcome.SUCCESS, b'"shipped"'
            await self._connection.append(
                Result(new_id(), self._call_id, *token, *answer, "old", self._cluster.now_ms())
            )

    # ---- the verdict ------------------------------------------------------------------------------------------------

    def _judge(self):
        view = self._view()
        (record,) = self._cluster.records()
        is_escalated = view.state is State.NEEDS_A_PERSON
        if view.state in (State.RUNNING, State.BEING_UNDONE):
            yield f"the call is still {view.state}"
        if is_escalated and not self._is_kept and not self._was_refused_since_answer and view.is_answered:
            yield "the backend works, and the call still needs an operator"
        if view.state is State.UNDONE and view.is_answered and self._has_parcel:
            yield "the call reads undone, and the parcel stands"
        if view.kept_by is Closer.FENCE and not self._has_parcel:
            yield "the fence has kept the call, and the parcel is gone"
        if self._is_kept and view.state is State.UNDONE and view.closed_by is not Closer.UNDO:
            yield "a kept call reads undone"
        if self._is_kept and any(self._undos_after_keeping()):
            yield "an undo was dispatched for a kept call"
        if state_of_record(record) is not view.state and not self._is_kept:
            yield f"the table says {state_of_record(record)}, and the audit {view.state}"
        if self._fence.health().escalated_calls != is_escalated:
            yield f"the call is {view.state}, and the agent counts {self._fence.health().escalated_calls} escalated"
        yield from self._errors

    def _undos_after_keeping(self):
        view = CallView(self._call_id)
        was_kept = False
        for found in self._cluster.decisions(self._call_id):
            view.take(found.decision)
            was_kept |= view.state is State.KEPT
            yield was_kept and view.state is State.BEING_UNDONE


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tools", nargs="*", metavar="TOOL", help=", ".join(TOOLS))
    parser.add_argument("--every", type=int, default=1, help="play only every n-th case")
    options = parser.parse_args()
    runs = Counter()
    for tool in options.tools or TOOLS:
        for case in list_cases(tool)[:: options.every]:
            faults = play(case)
            runs[bool(faults)] += 1
            if faults:
                print(case, faults, flush=True)
    print(f"{runs.total()} runs, {runs[True]} wrong")
    return int(runs[True] > 0)


if __name__ == "__main__":
    sys.exit(main())
