"""An incident as its users see it: cards that stay charged after their calls were compensated, and one command."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from epochfence.clients import (
    CompensationRun,
    Compensator,
    MemoryJournal,
    Planner,
    Terms,
    ToolGateway,
    ToolRun,
    connect,
)
from epochfence.clients.outcomes import Compensated
from epochfence.protocol.vocabulary import Orphans
from tests.support.processes.verbs import run_verb
from tests.support.servers.fenced import Fenced

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="operations")]

CALLS = 38
DEADLINE_S = 240.0


class Cards:
    """What the tool charges, late, and what the compensator gives back."""

    def __init__(self) -> None:
        self.charged: dict[str, bytes] = {}
        self.asked: asyncio.Queue[str] = asyncio.Queue()
        self.bank_answers = asyncio.Event()

    async def charge(self, run: ToolRun) -> str:
        self.asked.put_nowait(run.call_id)
        await self.bank_answers.wait()
        self.charged[run.idempotency_key] = run.arguments or b""
        return "charged"

    async def refund(self, run: CompensationRun) -> None:
        self.charged.pop(run.call_idempotency_key, None)  # at first there is nothing to undo yet


@asynccontextmanager
async def charged_late(fenced: Fenced, cards: Cards) -> AsyncIterator[None]:
    """All cards are charged, after all calls were compensated. Gateway and compensator run on."""
    terms = Terms(orphans=Orphans.REPORT)
    async with (
        connect(fenced.settings) as connection,
        Compensator(connection, {"charge": cards.refund}, journal=MemoryJournal(), settle_ms=None, name="bank refunds"),
        ToolGateway(connection, {"charge": cards.charge}, journal=MemoryJournal()),
        Planner(connection, "agent", terms=terms) as planner,
    ):
        # A short deadline could pass before the bank is asked.
        calls = asyncio.gather(*(planner.call("charge", b"9 EUR", timeout_ms=60_000) for _ in range(CALLS)))
        asked = [await cards.asked.get() for _ in range(CALLS)]
        await asyncio.gather(*map(planner.cancel, asked))
        given_up = await calls
        settled = [await planner.settled(outcome.call_id, 30_000) for outcome in given_up]
        assert all(isinstance(outcome, Compensated) for outcome in settled)
        assert cards.charged == {}
        cards.bank_answers.set()
        yield


async def said(fenced: Fenced, *words: str) -> str:
    """What a verb prints, while the services run on in this process."""
    done = await asyncio.to_thread(run_verb, *words, *fenced.options)
    assert done.returncode in (0, 1), done.stderr
    return done.stdout.decode()


def test_the_amount_and_the_tool_are_told_first_and_one_command_has_all_of_them_undone(fenced: Fenced) -> None:
    async def scene() -> None:
        cards = Cards()
        async with charged_late(fenced, cards), asyncio.timeout(DEADLINE_S):
            alarm = f"{CALLS} calls of charge have an effect that may still stand"
            while (report := await said(fenced, "audit", "report")).splitlines()[0] != alarm:
                await asyncio.sleep(0.1)  # not all late answers are decided
            assert len(cards.charged) == CALLS
            doctor = await said(fenced, "doctor")
            assert alarm in doctor.splitlines()[0]
            for told in (report, doctor):
                words = " ".join(told.split())
                assert "after the OK of the compensator bank refunds, although orphans=REPORT" in words
                assert "open calls of charge with orphans=COMPENSATE" in words
            assert (await said(fenced, "table")).startswith(alarm)

            chosen = ("resolve", "--tool", "charge", "--since", "1h")
            assert (await said(fenced, *chosen)).startswith(alarm)
            assert len(cards.charged) == CALLS  # it was only shown
            assert len((await said(fenced, *chosen, "--apply")).splitlines()) == CALLS
            assert cards.charged == {}

            assert "may still stand" not in await said(fenced, "audit", "report")
            while "none of the chosen calls" not in await said(fenced, *chosen):
                await asyncio.sleep(0.1)  # the table is behind the decisions
            assert "may still stand" not in await said(fenced, "doctor")

    asyncio.run(scene())
