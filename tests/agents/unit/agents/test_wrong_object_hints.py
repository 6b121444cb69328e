"""An argument that is only related to the right one, such as its list or its engine, gets advice that works."""

import sys

import pytest

from epochfence.agents import fenced
from epochfence.agents.take_back import take_back_tool
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence, probe_blocking


@fenced(undo=None, key=None)
def book(seat: int) -> None: ...


class Shop:
    @fenced(undo=None, key=None)
    def buy(self) -> None: ...

    @property
    def client(self):
        raise AssertionError("a hint must not evaluate properties")


@pytest.mark.parametrize("names", ["card, cvc", ["card cvc"], ["card", "card,cvc"]])
def test_the_advice_for_joined_names_keeps_every_secret_unlogged(names):
    with pytest.raises(UsageError, match=r"unlogged=\('card', 'cvc'\)"):
        fenced(undo=None, key=None, unlogged=names)(lambda card, cvc: None)


@pytest.mark.parametrize(
    ("tools", "fix"),
    [
        ([[book]], r"\[\*tools, book\]"),
        ({"book": book}, r"tools.values\(\)"),
        ([{"name": "book"}], "not their schemas"),
        ([Shop()], r"such as its \.buy"),
        ([Shop], r"such as its \.buy"),
        ([sys.modules[__name__]], r"such as its \.book"),
        ([take_back_tool], "only to the agent"),
    ],
)
def test_a_fence_says_what_to_list(tools, fix):
    with pytest.raises(UsageError, match=fix), MemoryFence.start(tools, tenant=None):
        pass


def test_the_probe_takes_one_tool():
    with pytest.raises(UsageError, match="one tool, not a list"):
        probe_blocking([book], {"seat": 1}, observe=list)


def test_fenced_tool_takes_one_tool():
    from epochfence.agents.openai_agents import fenced_tool

    with MemoryFence.start([book], tenant=None) as fence, pytest.raises(UsageError, match="for tool in tools"):
        fenced_tool([book], fence)
