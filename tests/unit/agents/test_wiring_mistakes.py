"""A fence, transaction or adapter that is used in the wrong way or place gets the fix."""

import asyncio
import copy
from contextlib import AbstractContextManager
from types import SimpleNamespace
from uuid import uuid4

import pytest
from agents import Agent
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from structlog.testing import capture_logs

from epochfence import agents
from epochfence.agents import Fence, NotDone, fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.loop import ToolLoop
from epochfence.agents.openai_agents import fenced_run
from epochfence.clients.misuse import warn_of_argument
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence

CALL = {"name": "book", "args": {"seat": 1}, "id": "a"}
STATE = {"messages": [AIMessage("", tool_calls=[CALL])]}
CONFIG = {"configurable": {"thread_id": "trip"}}


@fenced(undo=None)
def book(seat: int) -> None:
    """Book a seat."""


@tool
async def look(seat: int) -> None:
    """Look at a seat."""


@pytest.fixture
def fence():
    warn_of_argument.cache_clear()
    with MemoryFence.start([book]) as fence:
        yield fence


@pytest.mark.parametrize(
    ("mistake", "error", "fix"),
    [
        (lambda fence: fence.transaction("trip")(book), TypeError, "`async with` or `with`.*not a decorator"),
        (lambda fence: fence.transaction("trip").commit(), AttributeError, "`async with` or `with`"),
        (lambda fence: fence.transaction(book), UsageError, "not a decorator"),
        (lambda fence: fence.commit(), AttributeError, "commits when its block ends"),
        (lambda fence: fence.drop_next, AttributeError, "MemoryFence from epochfence.testing"),
        (lambda fence: fence.middleware, AttributeError, r"FenceMiddleware\(fence\)"),
        (lambda fence: fence.rollback_blocking(CONFIG), UsageError, r"str\(thread_id\)"),
        (lambda fence: fence.calls_of_blocking(uuid4()), UsageError, r"str\(thread_id\)"),
        (lambda fence: book(1), UsageError, r"`with fence.step.*loop.call\("),
        (lambda fence: ToolLoop(fence, "trip", [], []).run(), AttributeError, "loop.restore"),
        (lambda fence: ToolLoop.__aenter__, TypeError, "loop.end_turn"),
        (lambda fence: FenceMiddleware(fence).tool_node, AttributeError, "awrap_tool_call=guard.awrap_tool_call"),
        (lambda fence: FenceMiddleware(fence).run_tool(look, {"seat": 1}, STATE, CONFIG), KeyError, "tool_calls"),
        (lambda fence: FenceMiddleware(fence).run_tool(look, CALL, STATE, CONFIG), NotImplementedError, "ainvoke"),
    ],
)
def test_an_error_keeps_its_class_and_names_the_fix(fence, mistake, error, fix):
    with pytest.raises(error, match=fix):
        mistake(fence)


def test_a_subclass_can_still_delegate_attributes_and_be_copied(fence):
    class Delegate:
        def __getattr__(self, name):
            return getattr(SimpleNamespace(color="red"), name)

    class Guard(FenceMiddleware, Delegate): ...

    guard = copy.copy(Guard(fence))
    assert guard.color == "red"
    assert not hasattr(guard, "size")


def test_a_reused_transaction_name_is_explained_but_not_to_the_model(fence):
    with fence.transaction("checkout"):
        book(1)
    with pytest.raises(NotDone, match="its own name") as raised, fence.transaction("checkout"):
        book(2)
    assert "its own name" not in str(raised.value)


@pytest.mark.parametrize("model", [lambda state: state, "openai:gpt", STATE])
def test_model_node_warns_only_of_what_it_cannot_invoke(fence, model):
    def duck(): ...

    duck.ainvoke = duck
    with capture_logs() as logs:
        for correct in (duck, RunnableLambda(str), SimpleNamespace(invoke=str)):
            FenceMiddleware(fence).model_node(correct)
        assert not logs
        FenceMiddleware(fence).model_node(model)
    assert "model.bind_tools" in logs[0]["what_to_do"]


def test_a_class_in_place_of_a_fence_is_named(fence):
    with capture_logs() as logs:
        FenceMiddleware(Fence)
    assert "the class Fence" in logs[0]["what_to_do"]


def test_an_adapter_imported_from_the_package_names_its_module(fence):
    with capture_logs() as logs:
        assert not hasattr(agents, "pytest_plugins")
        assert not logs
        assert not hasattr(agents, "ToolLoop")
    assert "from epochfence.agents.loop" in logs[0]["what_to_do"]


def test_a_bare_function_in_an_openai_agent_is_explained(fence):
    data = SimpleNamespace(agent=Agent("clerk", tools=[book]), model_data=SimpleNamespace(input=[]))
    with pytest.raises(AttributeError, match=r"fenced_tool\(function, fence\)"):
        asyncio.run(fenced_run(fence, "trip").call_model_input_filter(data))


def test_a_subclass_can_mix_in_a_context_manager(fence):
    class Turn(ToolLoop, AbstractContextManager):
        def __exit__(self, *_):
            self.end_turn_blocking()

    turn = Turn(fence, "trip", [], [])
    with turn as entered:
        assert entered is turn
    assert Turn.__enter__ is AbstractContextManager.__enter__
    assert not hasattr(turn, "__aenter__")
