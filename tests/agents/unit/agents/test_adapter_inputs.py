"""An input that an adapter would misread is refused, and no correct one is."""

import pytest
from structlog.testing import capture_logs

from epochfence.agents import fenced
from epochfence.agents.loop import ToolLoop
from epochfence.clients.misuse import warn_of_argument
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence


@fenced(undo=None, key=None)
def book(seat: int) -> None: ...


async def render_later(name, answer): ...


class LazyProxy:
    def __getattribute__(self, name):
        raise RuntimeError("not bound yet")


@pytest.fixture
def fence():
    warn_of_argument.cache_clear()
    with MemoryFence.start([book], tenant=None) as fence:
        yield fence


def load(adapter):
    frameworks = {"openai_agents": "agents.run"}
    pytest.importorskip(frameworks.get(adapter, adapter))
    return pytest.importorskip(f"epochfence.agents.{adapter}")


def loop(fence, **options):
    return ToolLoop(fence, "trip", [], [book], turn="m1", **options)


def call(fence, **options):
    loop(fence).call_blocking("book", {"seat": 1}, tool_call_id="a", **options)


def model_node(fence, **options):
    load("langchain").FenceMiddleware(fence).model_node(**{"model": LazyProxy(), "tools": [], **options})


def fenced_tool(fence, **options):
    load("openai_agents").fenced_tool(book, fence, **options)


@pytest.mark.parametrize(
    ("receiver", "name", "correct", "wrong", "example"),
    [
        (loop, "render", ["{} {}".format], ["json", str, render_later], "render=lambda name, answer"),
        (loop, "validate", [None, False], ["false"], "True, False or None"),
        (call, "response_id", ["r", 1], [{"id": "r"}], "response.id"),
        (model_node, "tools", [["book"], {"book": book}], [[book]], "tool.name"),
        (fenced_tool, "scope", [None, lambda context: "trip"], ["trip", lambda: "trip"], "scope=lambda context"),
    ],
)
def test_only_a_wrong_input_is_refused_or_warned_of(fence, receiver, name, correct, wrong, example):
    def collect_advice(value):
        with capture_logs() as logs:
            try:
                receiver(**{"fence": fence, name: value})
            except UsageError as error:
                return str(error)
        assert not logs
        return ""

    for value in correct:
        assert not collect_advice(value)
    for value in wrong:
        assert example in collect_advice(value)


@pytest.mark.parametrize(
    ("mistake", "error", "fix"),
    [
        (lambda fence: ToolLoop("trip", fence, [], []), UsageError, r"Write ToolLoop\(fence, "),
        (lambda fence: load("openai_agents").fenced_run("trip", fence), UsageError, r"Write fenced_run\(fence, "),
    ],
)
def test_an_error_has_the_fix(fence, mistake, error, fix):
    with pytest.raises(error, match=fix):
        mistake(fence)
