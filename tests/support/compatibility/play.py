"""Plays one row in virtual time, on a log in memory."""

import asyncio
from collections.abc import Iterator
from zlib import crc32

import tests.support.compatibility.programs  # noqa: F401
from epochfence.agents import AnswerNotStoredError, Fence, NotDone
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.support.compatibility import lockstep
from tests.support.compatibility.app import PROGRAMS, App, Caller, Program
from tests.support.compatibility.expectations import expect
from tests.support.compatibility.judge import NOT_DONE, UNDER_WAY, Answer, Expected, Outcome
from tests.support.compatibility.shop import Shop

RECOVERY_S = 200
"""Time for the last undo, and for the seven failures after which an undo is escalated."""
HANG_S = 3600


def list_rows(*, both_styles: bool) -> Iterator[str]:
    """Without `both_styles` they alternate, so that each fault still meets each style and each `in_doubt`."""
    for name, program in PROGRAMS.items():
        for fault in program.faults:
            for position, in_doubt in enumerate(program.in_doubts, start=crc32(f"{name}/{fault}".encode())):
                styles = program.styles if both_styles else [program.styles[position % len(program.styles)]]
                yield from (f"{name}/{style}/{in_doubt}/{fault}" for style in styles)


async def deliver(fence: Fence, caller: Caller, repeats: str | None) -> Answer:
    try:
        with fence.step("chat", step=1, tool_call_id="a", repeats=repeats):
            result = await caller()
    except AnswerNotStoredError:  # it reports a success
        return Answer("order")
    except NotDone as error:
        return Answer(error=UNDER_WAY if error.is_under_way else NOT_DONE)
    except Exception as error:  # noqa: BLE001 - whatever the caller gets is the outcome
        return Answer(error=type(error).__name__)
    return Answer(result if isinstance(result, str) else f"a {type(result).__name__}")


def play(row: str) -> tuple[Outcome, Expected]:
    try:
        return lockstep.run(asyncio.wait_for(_play(row), HANG_S))
    except BaseException as error:
        error.add_note(f"in the row {row}")
        raise


async def _play(row: str) -> tuple[Outcome, Expected]:
    name, style, in_doubt, fault = row.split("/")
    program = PROGRAMS[name]
    app = App(Shop(fault), style, in_doubt)
    try:
        outcome = await observe(app, program.build(app), program)
    except UsageError:  # from `@fenced` or `Fence.open`
        outcome = Outcome(app.shop.items(), [Answer(error="UsageError")] * program.deliveries)
    return outcome, expect(program, app.options, in_doubt, fault)


async def observe(app: App, caller: Caller, program: Program) -> Outcome:
    cluster = MemoryCluster(partitions=1)
    answers = []
    alerts = []
    waited_s = 0.0
    for _ in range(program.deliveries):
        async with Fence.open(
            app.tools, connection=cluster.connect(), on_attention=alerts.append, tenant=None
        ) as app.fence:
            began_s = app.now_s()
            answers.append(await deliver(app.fence, caller, program.repeats))
            waited_s += app.now_s() - began_s
            await asyncio.sleep(RECOVERY_S)
    return Outcome(app.shop.items(), answers, len(alerts), round(waited_s, 1))
