"""Mistakes with `@fenced`, `carry` and undos are reported with their fix."""

import asyncio
from types import SimpleNamespace

import pytest

from epochfence.agents import carry, fenced
from epochfence.agents.runtime_tools import to_runtime_tool
from epochfence.calls import Effect
from epochfence.errors import UsageError


def release(undo): ...


def run_undo(undo):
    tool = fenced(undo=undo, name="book")(lambda: None).__fenced__
    effect = Effect("call", b"{}", "key", b'{"result":{}}', before=None, labels={}, is_last=True, run=SimpleNamespace())
    asyncio.run(to_runtime_tool(tool, "").undo(effect))


def test_an_undo_that_only_returns_its_function_is_logged(caplog):
    run_undo(lambda undo: release)
    assert "returned a function" in caplog.text


def test_an_undo_may_return_the_handler_that_it_removed(caplog):
    handlers = {"key": release}

    def unsubscribe(undo):
        return handlers.pop(undo.key)

    run_undo(unsubscribe)
    assert not caplog.text


@pytest.mark.parametrize(
    ("mistake", "error_class", "fix"),
    [
        (lambda: fenced(undo=release)(SimpleNamespace), UsageError, "is a class"),
        (lambda: fenced(undo=[release, release]), UsageError, "one function that calls each"),
        (lambda: fenced(undo=lambda self, undo: None), UsageError, "gets no self"),
        (lambda: carry("booked"), UsageError, r"carry\(book\), 12"),
    ],
)
def test_a_wrong_function_gets_a_fix(mistake, error_class, fix):
    with pytest.raises(error_class, match=fix):
        mistake()
