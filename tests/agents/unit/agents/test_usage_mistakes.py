"""A newcomer's mistakes with the agent API get the fix, and keep their exception classes."""

import asyncio
import inspect
import re
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.agents.loop import ToolLoop
from epochfence.clients.misuse import warn_of_argument
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, MemoryFence, run


def reserve(seat: int) -> None: ...


book = fenced(undo=None, key=None, name="book")(reserve)
NAMES = {value.__name__: value for value in (Fence, MemoryFence, fenced, reserve, this_call)}


@pytest.mark.parametrize(
    ("statement", "error", "fix"),
    [
        ("with fence.transaction('trip'): pass", UsageError, "`async with fence.transaction("),
        ("fence.rollback_blocking('trip')", UsageError, "`await fence.rollback("),
        ("async with MemoryFence.open(book, tenant=None): pass", TypeError, "write [reserve]"),
        ("async with MemoryFence.open(['book'], tenant=None): pass", UsageError, "not of strings"),
        ("async with MemoryFence.open([reserve], tenant=None): pass", UsageError, "omit it"),
        ("fence.delay_next('bok')", UsageError, "Did you mean 'book'?"),
        ("fenced(timeout='30s')", UsageError, "a number of seconds"),
        ("fenced(in_doubt='finish')", UsageError, "Pass undo=FUNCTION"),
        ("fenced(key='seats')(reserve)", UsageError, "Did you mean 'seat'?"),
        ("fenced(unlogged='seats')(reserve)", UsageError, "Did you mean 'seat'?"),
        ("fenced(undo=None, key=None)(reserve)(1)", UsageError, "Add this function to the list"),
        ("book(1)", UsageError, "fence.step("),
        ("book(1)", UsageError, " from epochfence.agents."),
        ("fenced(resource='seat')", UsageError, "resource=lambda args:"),
        ("fenced(unlogged=True)", TypeError, "unlogged=["),
        ("ToolLoop(fence, 'a', [], [{}])", AttributeError, "the functions themselves"),
        ("this_call()", UsageError, "undo.uuid"),
        ("this_call()", UsageError, "fence.calls_of("),
        ("fenced(reserve)(print)", UsageError, "@fenced(undo=reserve)"),
        ("fenced('book')", UsageError, "name="),
        ("await fence.undo(book)", UsageError, ".call_id"),
        ("fenced(refused=ValueError)", UsageError, "no_effect=ValueError"),
        ("fenced(refused=(ValueError, KeyError))", UsageError, "use no_effect="),
        ("fenced(no_effect=404)", UsageError, "lambda error:"),
        ("fenced(max_attempts=0)", UsageError, "max_attempts=1"),
        ("async with MemoryFence.open(__import__('json'), tenant=None): pass", TypeError, "[json.FUNCTION, "),
        ("with fence.step(print, step=1, tool_call_id='a'): book(1)", UsageError, "str(conversation_id)"),
        ("Fence.start([book], connection=object(), tenant=None)", UsageError, 'connection="file:PATH"'),
        # Python words these itself.
        ("with Fence.open([book], tenant=None): pass", TypeError, None),
        ("await Fence.open([book], tenant=None)", TypeError, None),
        ("Fence.open([book], tenant=None).step", AttributeError, None),
        ("async with fence.step('a', step=1, tool_call_id='b'): pass", TypeError, None),
        ("Fence.open([book], conection='file:a', tenant=None)", TypeError, None),
        ("fenced(timout=5)", TypeError, None),
        ("book(sit=1)", TypeError, None),
        ("async with fence.transaction('t') as t: t.commit()", AttributeError, None),
        ("fence.register(book)", AttributeError, None),
        ("async with fence: pass", TypeError, None),
    ],
)
def test_a_mistake_gets_its_fix(statement, error, fix):
    async def main():
        async with MemoryFence.open([book], tenant=None) as fence:
            names = NAMES | {"fence": fence, "book": book, "ToolLoop": ToolLoop}
            exec(f"async def mistake():\n    {statement}", names)
            with pytest.raises(error, match=fix and re.escape(fix)):
                await names["mistake"]()

    run(main())


def test_an_injector_detects_only_the_supported_protocols():
    async def main():
        context = MemoryFence.open([book], tenant=None)
        assert not inspect.isawaitable(context)
        assert not isinstance(context, AbstractContextManager)
        async with context as fence:
            assert not hasattr(fence, "__aenter__")
            assert not isinstance(fence, AbstractAsyncContextManager)
            with pytest.raises(TypeError):
                async with fence:
                    pass

    run(main())


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ({"undo": lambda undo: this_call()}, "undo.uuid"),
        ({"undo": lambda undo: book(1)}, "an undo must not call it"),
        ({"undo": lambda undo: fenced(undo=None, key="seat")(reserve)(1)}, "Add this function to the list"),
    ],
)
def test_a_mistake_in_a_callback_logs_its_fix(options, fix):
    assert any(fix in advice for advice in collect_advice(options))


def collect_advice(options):
    async def fail(seat: int) -> None:
        raise OSError

    async def main():
        tool = fenced(**options)(fail)
        async with Fence.open([tool], connection=MemoryCluster().connect(), tenant=None) as fence:
            with fence.step("a", step=1, tool_call_id="b"), pytest.raises(NotDone):
                await tool(1)

    with capture_logs() as logs:
        run(main())
    return [line.get("what_to_do", "") for line in logs]


def test_input_that_has_no_effect_is_explained():
    async def slow() -> None:
        this_call().heartbeat()
        await asyncio.sleep(2)

    async def main():
        tool = fenced(undo=lambda undo: None, timeout=1, max_attempts=3)(slow)
        async with Fence.open([tool], connection=MemoryCluster().connect(), tenant=None) as fence:
            with fence.step("a", step=1, tool_call_id="b"), pytest.raises(NotDone, match="timeout=1 ") as raised:
                await tool()
            assert "timeout=" not in str(raised.value)
            await fence.undo("b")

    warn_of_argument.cache_clear()
    with capture_logs() as logs:
        run(main())
    for fix in ("add max_timeout=", "not a tool_call_id", "never retried"):
        assert fix in str(logs)


@pytest.mark.parametrize("from_start", ["", None])
def test_a_rollback_to_an_invalid_bookmark_undoes_nothing(from_start):
    undone = []

    @fenced(undo=lambda undo: undone.append(undo.uuid))
    async def hold() -> None: ...

    async def main():
        async with Fence.open([hold], connection=MemoryCluster().connect(), tenant=None) as fence:
            with fence.step("a", step=1, tool_call_id="b"):
                await hold()
            bookmark = (await fence.missed("a")).bookmark
            for invalid in ("b", "step/a/1/b/0", f"{bookmark}\n"):
                with pytest.raises(UsageError, match="not a bookmark"):
                    await fence.rollback("a", bookmark=invalid)
                with pytest.raises(UsageError, match="not a bookmark"):
                    await fence.missed("a", bookmark=invalid)
            await fence.rollback("a", bookmark=bookmark)
            assert not undone
            await fence.rollback("a", bookmark=from_start)
            assert len(undone) == 1

    run(main())


def test_each_rejected_lookup_result_is_logged_with_the_fix():
    async def look(undo):
        return False

    @fenced(undo=None, key=None, in_doubt="finish", lookup=look, timeout=1, settle=1)
    async def hold() -> None:
        raise ConnectionResetError

    async def main():
        async with Fence.open([hold], connection=MemoryCluster().connect(), tenant=None) as fence:
            with fence.step("a", step=1, tool_call_id="b"), pytest.raises(NotDone):
                await hold()

    with capture_logs() as logs:
        run(main())
    (advice,) = {line.get("what_to_do", "") for line in logs if line["event"] == "a lookup has failed"}
    assert "return the tool's answer, or None" in advice


def test_a_step_that_decorates_a_coroutine_function_is_named_as_a_cause():
    with MemoryFence.start([book], tenant=None) as fence:

        @fence.step("trip", step=1, tool_call_id="a")
        async def handle():
            book(1)

        with pytest.raises(UsageError, match="As a decorator"):
            asyncio.run(handle())


def test_a_log_is_not_called_a_database_of_another_program(tmp_path):
    path = tmp_path / "agent.db"
    with pytest.raises(UsageError, match="The log and the journal need separate files"):
        Fence.start([book], connection=f"file:{path}", journal=path, tenant=None)


@pytest.mark.parametrize(
    ("habit", "options", "fails"),
    [
        ("rebinds", {}, True),
        ("rebinds", {"restore": "nothing"}, False),
        ("appends", {}, False),
        ("replaces", {}, False),
    ],
)
def test_a_loop_fails_if_its_list_of_messages_was_abandoned(habit, options, fails):
    messages = [{"role": "user", "content": "Seat 1"}]
    reply = {"role": "assistant", "content": "Done"}
    with MemoryFence.start([book], tenant=None) as fence:
        loop = ToolLoop(fence, "trip", messages, [book], turn="m1", **options)
        loop.restore_blocking()
        loop.call_blocking("book", {"seat": 1}, response_id="r", tool_call_id="a")
        loop.restore_blocking()
        if habit == "appends":
            messages.append(reply)
        elif habit == "replaces":
            messages[-1] = reply
        with pytest.raises(UsageError, match=r"messages\.append") if fails else nullcontext():
            loop.end_turn_blocking()


@pytest.mark.parametrize("option", ["timeout", "settle", "max_timeout"])
@pytest.mark.parametrize("value", [30_000, timedelta(seconds=30_000)])
def test_a_time_is_in_seconds(option, value):
    tool = fenced(undo=None, key=None, **{option: value})(reserve)
    assert getattr(tool.__fenced__, f"{option}_ms") == 30_000_000
