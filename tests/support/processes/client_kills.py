"""Gateways and compensators that are killed in the middle of what they do, on a log that lasts: a cluster or a file."""

import asyncio
import inspect
import signal
from collections import Counter
from pathlib import Path
from typing import Any

from epochfence.clients import connect
from epochfence.clients.compensator import Compensator
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.outcomes import Committed, Compensated, Permit
from epochfence.clients.planner import Planner
from epochfence.settings import load_settings
from tests.support.contract.dispatch_loops import own
from tests.support.processes.fork_server import ForkServer
from tests.support.programs.doomed_clients import LONG_MS


def line(function: Any, text: str) -> str:
    """Where the first line of a function stands that holds a text."""
    lines, first = inspect.getsourcelines(function)
    (found,) = [number for number, each in enumerate(lines) if text in each][:1]
    return f"{Path(inspect.getfile(function)).name}:{first + found}"


POINTS = (
    line(ToolGateway._handle_dispatch, "await run_tool"),
    line(ToolGateway._report_outcome, "await self._result_writer.submit"),
    line(ToolGateway._report_outcome, "await self._send"),
    line(ToolGateway._on_decision, "del self._undecided_results"),
    line(Compensator._compensate, "await _run_undo"),
    line(Compensator._compensate, "await self._completed_undos.record"),
    line(Compensator._compensate, "await self._report_outcome(open_dispatch, execution_id, outcome"),
)


def kill_clients(folder: Path, **settings: str) -> None:
    """Kill a life at each point, and let the last one live. Then no token was acted on twice, and the world is as the
    log says."""
    name = own("doomed")
    told = {"name": name, "settings": settings}

    async def scene(lives: ForkServer) -> None:
        async with (
            connect(load_settings(**settings)) as connection,
            Planner(connection, answer_timeout_ms=60_000) as planner,
        ):
            call_ids = []
            for kill in (*POINTS, None):
                for arguments in (b"works", b"breaks"):
                    permit = await planner.open(name, arguments, runner=name, timeout_ms=LONG_MS)
                    assert isinstance(permit, Permit)
                    call_ids.append(permit.call_id)
                life = asyncio.ensure_future(asyncio.to_thread(lives.live, {**told, "kill": kill}))
                if kill is not None:
                    assert await life == -signal.SIGKILL, (kill, lives.said)
            outcomes = await asyncio.gather(*(planner.settled(call_id, LONG_MS) for call_id in call_ids))
            lives.path(f"{name}.enough").touch()
            assert await life == 0, lives.said
        world = [each.split() for each in lives.path(f"{name}.world").read_text().splitlines()]
        runs = Counter((call_id, epoch) for what, call_id, epoch in world if what == "reserve")
        assert max(runs.values()) == 1, "a tool was run twice under one token"
        there = Counter(call_id for what, call_id, _ in world if what == "reserve")
        there.subtract(call_id for what, call_id, _ in world if what == "release")
        for outcome in outcomes:
            assert isinstance(outcome, Committed | Compensated), outcome
            assert there[outcome.call_id] == isinstance(outcome, Committed), outcome

    with ForkServer(folder) as lives:
        asyncio.run(scene(lives))
