"""`probe` starts the frameworks' tool objects through their own validation."""

from datetime import date
from importlib import import_module

import pytest

from epochfence.agents import fenced, this_call
from epochfence.testing import ProbeCheck, probe_blocking

MAKERS = {
    "langchain": lambda function: import_module("langchain_core.tools").tool(function),
    "openai agents": lambda function: import_module("agents").function_tool(function),
    "pydantic ai": lambda function: import_module("pydantic_ai").Tool(function),
    "pydantic ai toolset": lambda function: import_module("pydantic_ai").FunctionToolset([function]),
    "fastmcp": lambda function: import_module("fastmcp.tools").Tool.from_function(function),
}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("framework", MAKERS)
def test_a_ready_made_tool_is_judged(framework, is_async):
    rooms = {}

    def book(day: date) -> str:
        """Book a room."""
        rooms[this_call().uuid] = day.year
        return "booked"

    async def book_async(day: date) -> str:
        """Book a room."""
        return book(day)

    function = book_async if is_async else book

    def probed(undo, day):
        tool = fenced(undo=undo, key=None, name=function.__name__, settle=0)(MAKERS[framework](function))
        return probe_blocking(tool, {"day": day}, observe=lambda: rooms)

    report = probed(lambda undo: rooms.pop(undo.uuid, None), "2030-01-01")
    assert report.ok, report
    assert probed(lambda undo: rooms.clear(), "2030-01-01").failed == [ProbeCheck.UNDO_SPARES_EQUAL_CALL]
    assert probed(None, "no day").failed == [ProbeCheck.EFFECT]


@pytest.mark.parametrize("framework", ["langchain", "openai agents", "pydantic ai", "fastmcp"])
def test_a_fenced_function_below_the_decorator_of_a_framework_is_judged(framework):
    rooms = {}

    @MAKERS[framework]
    @fenced(undo=lambda undo: rooms.pop(undo.uuid, None))
    def book(day: date) -> str:
        """Book a room."""
        rooms[this_call().uuid] = day.year
        return "booked"

    report = probe_blocking(book, {"day": "2030-01-01"}, observe=lambda: rooms)
    assert report.ok, report
