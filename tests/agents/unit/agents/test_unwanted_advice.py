"""Advice stays away from correct programs and unrelated errors, and quotes no secret."""

from dataclasses import dataclass, field
from functools import partial
from unittest.mock import MagicMock, Mock

import pytest
from structlog.testing import capture_logs

from epochfence.agents import fenced
from epochfence.agents.loop import ToolLoop
from epochfence.agents.tool_options import find_fenced_tool
from epochfence.clients.bodies import validate_tool_functions
from epochfence.clients.misuse import warn_of_argument
from epochfence.clients.option_rules import check_options
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence


@fenced(undo=None, key=None)
def book(seat: int) -> None: ...


def test_mocks_are_not_judged():
    warn_of_argument.cache_clear()
    with MemoryFence.start([book], tenant=None) as fence, capture_logs() as logs:
        loop = ToolLoop(fence, "trip", [], [book], turn="m1")
        loop.call_blocking("book", {"seat": 1}, response_id=MagicMock().id, tool_call_id="a")
        check_options(since_ms=MagicMock(), tool=Mock())
    assert not logs


def test_a_function_used_as_a_key_is_not_quoted():
    with pytest.raises(UsageError) as raised:
        validate_tool_functions({partial(dict, password="hunter2"): "ship"})
    assert "hunter2" not in str(raised.value)


def test_a_default_may_have_an_unset_field():
    @dataclass(eq=False)
    class Options:
        cache: int = field(init=False, repr=False)

    default = Options()

    @dataclass
    class Order:
        options: Options = default

    @fenced(undo=None, key=None)
    def book(order: Order): ...

    parameters = find_fenced_tool(book).parameters
    assert parameters.digest == parameters.legacy_digest
