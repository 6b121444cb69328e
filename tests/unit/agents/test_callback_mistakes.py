"""Mistakes with `@fenced`, `this_call`, `carry` and undos are reported with their fix."""

import asyncio
import json
import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from epochfence.agents import Fence, NotDone, carry, fenced, this_call
from epochfence.agents.runtime_tools import to_runtime_tool
from epochfence.calls import Effect
from epochfence.clients.tool_errors.api_hints import suggest_fix
from epochfence.errors import UsageError


def release(undo): ...


def enter_call():
    with this_call():
        pass


async def await_call():
    await this_call()


def call_failing_tool(body, tmp_path):
    tool = fenced(undo=release, settle=0, name="book")(body)
    with (
        Fence.start([tool], connection=f"file:{tmp_path}/log", close_timeout=0.1) as fence,
        fence.step("trip", step=1, tool_call_id="a"),
        pytest.raises(NotDone) as raised,
    ):
        tool()
    return raised.value.__cause__


def run_undo(undo):
    tool = fenced(undo=undo, name="book")(lambda: None).__fenced__
    effect = Effect("call", b"{}", "key", b'{"result":{}}', before=None, labels={}, is_last=True, run=SimpleNamespace())
    asyncio.run(to_runtime_tool(tool, "").undo(effect))


@pytest.mark.parametrize(
    ("body", "fix"),
    [
        (enter_call, "without `with` or `await`"),
        (lambda: asyncio.run(await_call()), "without `with` or `await`"),
        (lambda: setattr(this_call(), "booking", 7), "read-only"),
        (lambda: this_call().before, "only the undo"),
        (lambda: this_call().cancel(), "raise an exception"),
        (lambda: this_call().args, "own parameters"),
        (lambda: this_call().uuid.hex, "is a str"),
        (lambda: json.dumps(this_call()), "this_call().uuid"),
    ],
)
def test_a_misused_call_gets_a_fix(body, fix, tmp_path):
    assert fix in suggest_fix(call_failing_tool(body, tmp_path))


def test_a_connection_of_another_thread_gets_a_fix(tmp_path):
    with closing(sqlite3.connect(":memory:")) as database:
        assert "worker thread" in suggest_fix(call_failing_tool(lambda: database.execute("SELECT 1"), tmp_path))


@pytest.mark.parametrize(
    ("undo", "fix"),
    [
        (lambda undo: undo.idempotency_key, "undo.key"),
        (lambda undo: undo.error, "does not get the tool's exception"),
        (lambda undo: undo.args["self"], "self and unlogged"),
    ],
)
def test_a_misread_undo_gets_a_fix(undo, fix):
    with pytest.raises((AttributeError, KeyError)) as raised:
        run_undo(undo)
    assert fix in suggest_fix(raised.value)


@pytest.mark.parametrize(
    ("undo", "fix"),
    [
        (lambda undo: release, "without calling it"),
        (lambda undo: undo.labels["order"], "has no labels="),
        (lambda undo: json.loads(undo.result), "already parsed"),
    ],
)
def test_a_faulty_undo_is_logged_with_a_fix(undo, fix, caplog):
    with suppress(KeyError, TypeError):
        run_undo(undo)
    assert fix in caplog.text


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
        (lambda: fenced(undo=release)(classmethod(release)), TypeError, "@classmethod above @fenced"),
        (lambda: fenced(undo=[release, release]), UsageError, "one function that calls each"),
        (lambda: fenced(undo=lambda self, undo: None), UsageError, "gets no self"),
        (lambda: carry("booked"), UsageError, r"carry\(book\), 12"),
    ],
)
def test_a_wrong_function_gets_a_fix(mistake, error_class, fix):
    with pytest.raises(error_class, match=fix):
        mistake()
