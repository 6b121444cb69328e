"""An agent that goes on calling tools while its cluster is upgraded. It runs under this version and under 0.1.0.

    python upgrade_client.py NAME BOOTSTRAP_OR_FILE PREFIX

Every third call answers only after it is fenced, so it is undone, and its answer comes late. Each line of the
output is a call_id and how the call ended. It stops at SIGTERM, when every call has come to its end.
"""

import asyncio
import signal
import sys
from collections import defaultdict

from epochfence.clients import Committed, CompensationRun, Compensator, MemoryJournal, Planner, ToolRun, connect
from epochfence.settings import load_settings

AT_ONCE = 6


async def main(name: str, bootstrap: str, prefix: str) -> None:
    """Call until it is told to stop."""
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    started: set[str] = set()
    decided: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)

    async def book(run: ToolRun) -> str:
        assert run.call_id not in started, f"{run.call_id} was started twice"
        started.add(run.call_id)
        if run.arguments == b"late":
            await decided[run.call_id].wait()
        return "booked"

    async def free(run: CompensationRun) -> None:
        pass

    where = {"log" if bootstrap.startswith("file:") else "bootstrap_servers": bootstrap}
    settings = load_settings(**where, topic_prefix=prefix)
    async with (
        connect(settings) as connection,
        Compensator(connection, {f"book-{name}": free}, journal=MemoryJournal(), name=name),
        Planner(connection, name) as planner,
    ):

        async def calls(lane: int) -> None:
            number = 0
            while not stopping.is_set():
                number += 1
                call_id, late = f"{name}-{lane}-{number}", number % 3 == 0
                outcome = await planner.run(
                    book,
                    b"late" if late else b"soon",
                    tool=f"book-{name}",
                    call_id=call_id,
                    timeout_ms=500 if late else 30_000,
                )
                decided[call_id].set()
                if not isinstance(outcome, Committed):
                    outcome = await planner.settled(call_id, 60_000)
                print(call_id, type(outcome).__name__, flush=True)

        await asyncio.gather(*map(calls, range(AT_ONCE)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:4]))
