"""Plays the rows that match the arguments on the epochfence in `PYTHONPATH`, and prints their outcomes as JSON."""

import asyncio
import gc
import json
import logging
import sys
import warnings
from collections.abc import Iterator
from fnmatch import fnmatchcase
from zlib import crc32

import epochfence
import tests.releases.table.programs  # noqa: F401
from epochfence import agents
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.releases.table import lockstep
from tests.releases.table.app import PROGRAMS, App, Caller
from tests.releases.table.outcome import UNDER_WAY, Answer, Outcome
from tests.releases.table.shop import Shop

RECOVERY_S = 200
"""Time for the last undo, and for the seven failures after which an undo is escalated."""
HANG_S = 3600


def rows(*, both_styles: bool) -> Iterator[str]:
    """Without `both_styles` they alternate, so that each fault still meets each style and each `in_doubt`."""
    for name, program in PROGRAMS.items():
        if not hasattr(agents, program.needs):
            continue
        for fault in program.faults:
            for position, in_doubt in enumerate(program.in_doubts, start=crc32(f"{name}/{fault}".encode())):
                styles = program.styles if both_styles else [program.styles[position % len(program.styles)]]
                yield from (f"{name}/{style}/{in_doubt}/{fault}" for style in styles)


async def deliver(fence: agents.Fence, caller: Caller) -> Answer:
    try:
        with fence.step("chat", step=1, tool_call_id="a"):
            result = await caller()
    except Exception as error:  # noqa: BLE001 - whatever the caller gets is the outcome
        if type(error).__name__ == "AnswerNotStoredError":  # it reports a success, and 0.4.0 lacks the class
            return Answer("order")
        if isinstance(error, agents.NotDone):
            return Answer(error=UNDER_WAY if error.is_under_way else "NotDone")
        return Answer(error=type(error).__name__)
    return Answer(result if isinstance(result, str) else f"a {type(result).__name__}")


async def play(row: str) -> Outcome:
    name, style, in_doubt, fault = row.split("/")
    program = PROGRAMS[name]
    app = App(Shop(fault), style, in_doubt)
    try:
        return await observe(app, program.build(app), program.deliveries)
    except UsageError:  # from `@fenced` or `Fence.open`
        return Outcome(app.shop.items(), [Answer(error="UsageError")] * program.deliveries)


async def observe(app: App, caller: Caller, deliveries: int) -> Outcome:
    cluster = MemoryCluster(partitions=1)
    answers = []
    alerts = []
    waited_s = 0.0
    for _ in range(deliveries):
        async with agents.Fence.open(app.tools, connection=cluster.connect(), on_attention=alerts.append) as app.fence:
            began_s = app.now_s()
            answers.append(await deliver(app.fence, caller))
            waited_s += app.now_s() - began_s
            await asyncio.sleep(RECOVERY_S)
    return Outcome(app.shop.items(), answers, len(alerts), round(waited_s, 1))


def main(patterns: list[str]) -> None:
    logging.disable(logging.CRITICAL)
    warnings.simplefilter("ignore")
    gc.freeze()
    outcomes = {}
    for row in rows(both_styles=bool(patterns)):
        if any(fnmatchcase(row, pattern) for pattern in patterns or ["*"]):
            print(row, file=sys.stderr)  # names the row of a crash
            outcomes[row] = lockstep.run(asyncio.wait_for(play(row), HANG_S))
    json.dump({"package": epochfence.__file__, "outcomes": outcomes}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1:])
