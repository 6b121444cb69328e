"""A used log in a file, and the calls that continue on its imported copy."""

import asyncio

from epochfence.clients import Compensator, Escalated, MemoryJournal, Planner, connect
from epochfence.clients.ledgers import Ledgers
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause
from tests.support.logs.file_clock import PREFIX, FastLog
from tests.support.logs.file_log import PATIENCE_S


def used_log(path, prefix=PREFIX):
    """A file with committed calls, a conversation, a call that waits for its undo, and one that runs."""
    with FastLog(path, 0.5, prefix=prefix) as log:
        log.calls([f"other-{number}" for number in range(30)], 9_000, 9_000)
        paid, owed, _ = log.send(*(log.tool_call(one, one.encode()) for one in ("paid", "owed", "running")))
        late = Timeout(log.new_id(), "owed", 1, owed.incarnation, Cause.DEADLINE, "agent", log.now_ms)
        log.send(log.result(paid, b"receipt"), late, log.entry("conversation/c", b"first"))
    return paid.incarnation


def go_on(where, old_incarnation):
    """Use a log that came from `used_log`."""

    async def scene():
        undone = asyncio.Queue()

        async def undo(dispatch):
            undone.put_nowait(dispatch.arguments)

        async with connect(where) as log, Planner(log, answer_timeout_ms=60_000) as planner:
            paid = await planner.open("charge", b"paid", call_id="paid")
            assert (paid.payload, paid.incarnation) == (b"receipt", old_incarnation)
            ledgers = Ledgers(log, "test", answer_timeout_ms=60_000)
            entries = await ledgers.entries(await ledgers.append("conversation/c", b"second"))
            assert [entry.body for entry in entries] == [b"first", b"second"]
            async with (
                Compensator(log, {"charge": undo}, journal=MemoryJournal(), settle_ms=None),
                asyncio.timeout(PATIENCE_S),
            ):
                assert await undone.get() == b"owed"
            running = await planner.open("charge", b"running", call_id="running")
            assert (type(running), running.reason, undone.empty()) == (Escalated, "restore", True)

    asyncio.run(scene())
