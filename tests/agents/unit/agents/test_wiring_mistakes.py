"""A fence, transaction or adapter that is used in the wrong way or place gets the fix."""

from contextlib import AbstractContextManager
from uuid import uuid4

import pytest

from epochfence.agents import NotDone, fenced
from epochfence.agents.loop import ToolLoop
from epochfence.clients.misuse import warn_of_argument
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence

CONFIG = {"configurable": {"thread_id": "trip"}}


@fenced(undo=None, key=None)
def book(seat: int) -> None:
    """Book a seat."""


@pytest.fixture
def fence():
    warn_of_argument.cache_clear()
    with MemoryFence.start([book], tenant=None) as fence:
        yield fence


@pytest.mark.parametrize(
    ("mistake", "error", "fix"),
    [
        (lambda fence: fence.transaction(book), UsageError, "not a decorator"),
        (lambda fence: fence.rollback_blocking(CONFIG), UsageError, r"str\(thread_id\)"),
        (lambda fence: fence.calls_of_blocking(uuid4()), UsageError, r"str\(thread_id\)"),
        (lambda fence: book(1), UsageError, r"`with fence.step.*loop.call\("),
    ],
)
def test_an_error_keeps_its_class_and_names_the_fix(fence, mistake, error, fix):
    with pytest.raises(error, match=fix):
        mistake(fence)


def test_a_reused_transaction_name_is_explained_but_not_to_the_model(fence):
    with fence.transaction("checkout"):
        book(1)
    with pytest.raises(NotDone, match="its own name") as raised, fence.transaction("checkout"):
        book(2)
    assert "its own name" not in str(raised.value)


def test_a_subclass_can_mix_in_a_context_manager(fence):
    class Turn(ToolLoop, AbstractContextManager):
        def __exit__(self, *_):
            self.end_turn_blocking()

    turn = Turn(fence, "trip", [], [], turn="m1")
    with turn as entered:
        assert entered is turn
    assert Turn.__enter__ is AbstractContextManager.__enter__
    assert not hasattr(turn, "__aenter__")
