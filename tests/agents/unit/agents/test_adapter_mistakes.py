"""Mistakes with the adapters, ToolLoop and the test helpers get the fix."""

import re

import pytest

from epochfence.agents import fenced
from epochfence.agents.adapter_hints import suggest_adapter
from epochfence.agents.loop import ToolLoop
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence


@fenced(undo=None, key=None)
def book(seat: int) -> None: ...


@pytest.fixture
def fence():
    with MemoryFence.start([book], tenant=None) as fence:
        yield fence


@pytest.mark.parametrize(
    ("messages", "tools", "options", "fix"),
    [
        ([book], [], {}, "messages, tools)"),
        (["Seat 12"], [book], {}, '"role": "user"'),
        ([{"type": "function_call_output"}], [book], {}, 'pass api="responses"'),
        ([{"content": [{"type": "tool_result"}]}], [book], {}, 'pass api="anthropic"'),
        ([{"role": "tool"}], [book], {"api": "responses"}, 'pass api="chat.completions"'),
        ([], {"book": {}}, {}, "the functions themselves"),
        ([], [book], {"render": lambda answer: ""}, "name, answer"),
    ],
)
def test_a_loop_refuses_wrong_arguments(fence, messages, tools, options, fix):
    ToolLoop(fence, "trip", [{"role": "tool"}], [book], render=lambda *args: "")
    with pytest.raises(UsageError, match=re.escape(fix)):
        ToolLoop(fence, "trip", messages, tools, **options)


def test_several_key_names_in_one_string_get_the_tuple():
    def ship(order: int, item: str) -> None: ...

    with pytest.raises(UsageError, match=r"key=\('order', 'item'\)"):
        fenced(undo=None, key="order,item")(ship)


def test_the_advice_for_langgraph_covers_a_tool_node():
    pytest.importorskip("langgraph")
    assert "wrap_tool_call and its awrap_tool_call to ToolNode" in suggest_adapter()
