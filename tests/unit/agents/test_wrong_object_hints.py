"""An argument that is only related to the right one, such as its list or its engine, gets advice that works."""

import sys

import pytest
from sqlalchemy import create_engine
from structlog.testing import capture_logs

from epochfence.agents import Fence, fenced
from epochfence.agents.take_back import take_back_tool
from epochfence.clients import FenceGuard
from epochfence.clients.misuse import warn_of_argument
from epochfence.clients.token import FenceToken, from_headers, to_headers, to_mcp_meta
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence, probe_blocking, run

TOKEN = FenceToken(1, 1)


@fenced(undo=None)
def book(seat: int) -> None: ...


class Shop:
    @fenced(undo=None)
    def buy(self) -> None: ...

    @property
    def client(self):
        raise AssertionError("a hint must not evaluate properties")


@pytest.mark.parametrize("names", ["card, cvc", ["card cvc"], ["card", "card,cvc"]])
def test_the_advice_for_joined_names_keeps_every_secret_unlogged(names):
    with pytest.raises(UsageError, match=r"unlogged=\('card', 'cvc'\)"):
        fenced(undo=None, unlogged=names)(lambda card, cvc: None)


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
    with pytest.raises(UsageError, match=fix), MemoryFence.start(tools):
        pass


def test_the_probe_takes_one_tool():
    with pytest.raises(UsageError, match="one tool, not a list"):
        probe_blocking([book], {"seat": 1}, observe=list)


def test_fenced_tool_takes_one_tool():
    from epochfence.agents.openai_agents import fenced_tool

    with MemoryFence.start([book]) as fence, pytest.raises(UsageError, match="for tool in tools"):
        fenced_tool([book], fence)


def test_take_back_warns_unless_it_gets_a_fence():
    warn_of_argument.cache_clear()
    with MemoryFence.start([book]) as fence, capture_logs() as logs:
        take_back_tool(fence)
        assert not logs
        take_back_tool(Fence)
    assert "as its fence" in logs[0]["what_to_do"]


@pytest.mark.parametrize(
    ("mistake", "fix"),
    [
        (lambda connection: FenceGuard().check(connection.engine, "a", TOKEN), "engine.begin()"),
        (lambda connection: FenceGuard().check(connection, TOKEN, "a"), "run.token"),
        (lambda connection: run(FenceGuard().check_async(connection, "a", TOKEN)), "async with"),
        (lambda connection: run(FenceGuard().forget_async(connection, 1)), "async with"),
        (lambda _: to_headers("a", "1-1", "key"), "run.token"),
        (lambda _: to_mcp_meta("a", 1, "key"), "run.token"),
        (lambda _: from_headers(object()), "request.headers"),
    ],
)
def test_advice_inside_a_tool_is_only_a_note(mistake, fix):
    engine = create_engine("sqlite://")
    with engine.connect() as connection, pytest.raises(AttributeError) as raised:
        mistake(connection)
    engine.dispose()
    assert raised.type is AttributeError
    assert fix not in str(raised.value)
    assert fix in raised.value.__notes__[0]
