"""One tool call of a model may have several runs in the log. Each is restored, and recognized, under its own id."""

from contextlib import suppress
from itertools import product

import pytest

from epochfence.agents.history.history_matcher import HistoryMatcher, UnmatchedResults
from epochfence.agents.history.restored_ids import make_success_id
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.testing.adapter_scenes import Script
from tests.support.frameworks import on_langchain, on_openai_agents, on_pydantic_ai
from tests.support.frameworks.conversation import Seats, books
from tests.support.frameworks.interrupted_chats import FailsAtItsReply, slow_down_the_conversation
from tests.support.logs.shop import scene
from tests.support.providers.mock import ProviderDownError

DRIVERS = {
    "LangChain": on_langchain.Drives,
    "OpenAI Agents": on_openai_agents.Drives,
    "OpenAI Agents without a session": on_openai_agents.DrivesWithoutSession,
    "Pydantic AI": on_pydantic_ai.Drives,
}


@pytest.mark.parametrize("second_model", [Script, FailsAtItsReply])
@pytest.mark.parametrize("framework", DRIVERS)
@scene
async def test_the_rollback_of_a_restored_second_run_is_told(shop, framework, second_model):
    seats, driver = Seats(), DRIVERS[framework]("trip-7")
    book = seats.booking()
    slow, healthy = await shop.open(book), await shop.open(book)
    runs = slow_down_the_conversation(slow)

    async def turn(fence, script):
        with suppress(ProviderDownError):
            await driver.turn(fence, {"book": book}, script)
        return script

    await turn(healthy, Script())
    saved = await driver.save()
    await turn(slow, FailsAtItsReply(books(1)))
    assert (len(runs), seats.taken) == (2, [1])
    await driver.load(saved)
    assert (await turn(healthy, second_model())).times_read("seat 1 is yours") == 1

    await healthy.rollback("trip-7")
    restarted = await shop.open(book)
    model = await turn(restarted, Script())
    assert seats.taken == []
    assert model.times_read("taken back") >= model.times_read("seat 1 is yours")


@pytest.mark.parametrize("has_original", [False, True])
@pytest.mark.parametrize("are_restored", list(product([False, True], repeat=3)))
def test_a_restored_result_covers_its_own_run_and_the_original_covers_all(are_restored, has_original):
    runs = dict(zip("abc", are_restored, strict=True))
    results = [(make_success_id(run), "book") for run in runs if runs[run]] + [("call_1", "book")] * has_original
    matcher = HistoryMatcher(UnmatchedResults(results, None).consume, agent_path=[])
    for run in [*runs, *runs]:
        request = RequestView({"call": run, "path": [["hash", "call_1", "book"]], "inside": 0})
        assert matcher.consume_and_check_missing(request) == (not runs[run] and not has_original)
