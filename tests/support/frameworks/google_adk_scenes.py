"""The tests of the adapter for Google's Agent Development Kit. tests/system/test_google_adk.py runs them."""

import asyncio
from typing import Any

import pytest
from google.adk.agents import ParallelAgent
from google.adk.tools import ToolContext
from google.genai.types import FunctionResponse, Part

from epochfence.agents import Fence, fenced
from epochfence.testing.adapter_scenes import SCENES, Script, play
from tests.support.frameworks.conversation import Seats, books, in_a_fence
from tests.support.frameworks.on_google_adk import Drives, agent_with
from tests.support.logs.file_log import address, end_processors
from tests.support.processes.docstring_examples import run_example


def test_the_example_in_the_docstring_runs(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("EPOCHFENCE_LOG", address(tmp_path))
    try:
        assert run_example("epochfence.agents.google_adk")["app"].plugins
    finally:
        for log in tmp_path.glob("*.epochfence"):
            end_processors(log)


@pytest.mark.parametrize("scene", SCENES)
def test_the_adapter_passes_the_scene(scene: str) -> None:
    play(scene, Drives)


def test_a_tool_that_asks_for_a_confirmation_has_its_effect_afterwards() -> None:
    seats, script, driver = Seats(), Script(books(1)), Drives("trip-7")

    @fenced(undo=seats.free)
    async def book(seat: int, tool_context: ToolContext) -> str:
        """Book a seat."""
        if tool_context.tool_confirmation is None:
            tool_context.request_confirmation(hint="sure?")
            return "waiting"
        return await seats.take(seat, 0, fails=False)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with({"book": book}, script)
        *_, question = [call for event in await driver.run(fence, agent) for call in event.get_function_calls()]
        yes = FunctionResponse(id=question.id, name=question.name, response={"confirmed": True})
        await driver.run(fence, agent, Part(function_response=yes))
        assert (seats.starts, script.times_read("seat 1 is yours")) == ([1], 1)


def test_a_callback_of_the_agent_can_still_forbid_a_tool() -> None:
    seats, script = Seats(), Script(books(1))
    book = seats.booking()

    def forbid(tool: Any, args: Any, tool_context: Any) -> dict[str, str]:
        return {"error": "forbidden"}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await Drives("trip-7").run(fence, agent_with({"book": book}, script, before_tool_callback=forbid))
        assert (seats.starts, script.times_read("forbidden")) == ([], 1)


def test_agents_that_run_side_by_side_do_not_get_the_calls_of_each_other() -> None:
    book, scripts = Seats().booking(), {seat: Script(books(seat, wait=seat)) for seat in (1, 2, 3)}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        clerks = [agent_with({"book": book}, script, f"clerk_{seat}") for seat, script in scripts.items()]
        await Drives("trip-7").run(fence, ParallelAgent(name="all", sub_agents=clerks))
        assert [script.times_read("is yours") for script in scripts.values()] == [1, 1, 1]


def test_a_rewind_after_a_cancelled_run_takes_back_the_call_that_is_still_in_flight() -> None:
    seats, driver = Seats(), Drives("trip-7")
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await driver.turn(fence, {"book": book}, Script(books(1)))
        saved = await driver.save()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(driver.turn(fence, {"book": book}, Script(books(2, wait=4))), 2)
        await driver.rewind(fence, saved)
        assert (seats.starts, seats.taken) == ([1, 2], [1])
