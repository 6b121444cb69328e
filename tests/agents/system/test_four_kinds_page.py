"""The page "Fence your tools" runs as it stands against an HTTP backend, which is then compared with the answers."""

import asyncio
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module

import pytest

from epochfence.agents import NotDone
from epochfence.testing import MemoryFence, probe_blocking
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks import require
from tests.support.logs.file_log import end_processors
from tests.support.markdown import blocks
from tests.support.processes.verbs import ROOT
from tests.support.recipes.network import LATE_S, Fault, FaultyProxy, serving

PAGE = (ROOT / "docs/guides/fence-your-tools.md").read_text("utf-8")
OLDER = {"tickets/1": {"id": 1, "title": "Late", "call": None}, "pages/home": {"text": "old"}}
CALLS = [
    ("pay", {"invoice": 7, "number": 1, "cents": 100}),
    ("open_ticket", {"title": "Late"}),
    ("write_page", {"name": "home", "text": "new"}),
    ("write_page", {"name": "about", "text": "new"}),
    ("send_receipt", {"order": 7, "number": 1, "to": "ann@example.org", "text": "Thank you."}),
]


class Shop(BaseHTTPRequestHandler):
    """Reuses the ids of tickets, and ignores the filter of their search."""

    def do_GET(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        with self.server.lock:
            status, answer = self.apply(self.path.partition("?")[0].strip("/"), body, self.server.records)
        data = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_POST = do_PUT = do_DELETE = do_GET  # noqa: N815

    def apply(self, path, body, records):
        rows = [record for name, record in records.items() if name.startswith(f"{path}/")]
        if "" in body.values():
            return 422, {"detail": "a field is empty"}
        if self.command == "POST":
            number = max((row["id"] for row in rows), default=0) + 1
            return 201, records.setdefault(
                f"{path}/{self.headers.get('Idempotency-Key', number)}", body | {"id": number}
            )
        if self.command == "PUT":
            records[path] = body
        if path == "tickets":
            return 200, rows
        if path not in records:
            return 404, {"detail": "Not Found"}
        return 200, records.pop(path) if self.command == "DELETE" else records[path]

    def log_message(self, *_):
        pass


@pytest.fixture
def server():
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Shop)) as server:
        server.records, server.lock = dict(OLDER), threading.Lock()
        yield server


@pytest.fixture
def proxy(server):
    with serving(FaultyProxy(server.server_port, marker=b"Content-Type: application/json")) as proxy:
        yield proxy


@pytest.fixture
def page(proxy, monkeypatch, tmp_path):
    require("langchain")
    monkeypatch.setenv("API_URL", f"http://127.0.0.1:{proxy.port}")
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.chdir(tmp_path)
    names = {"__name__": "page"}
    exec("\n".join(blocks(PAGE, "python")), names)
    with names["api"]:
        yield names


def count_changes(server):
    return sum(server.records.get(name) != OLDER.get(name) for name in server.records | OLDER)


@pytest.mark.parametrize("fault", [Fault.LOST_REQUEST, Fault.LOST_ANSWER, Fault.LATE_REQUEST])
@pytest.mark.parametrize(("name", "arguments"), CALLS)
def test_the_backend_agrees_with_what_the_caller_was_told(page, server, proxy, name, arguments, fault):
    proxy.faults.append(fault)
    with MemoryFence.start(page["TOOLS"], timeout=1, settle=LATE_S, tenant=None) as fence:
        try:
            with fence.step("chat", step=1, tool_call_id="a"):
                told = page[name](**arguments)
        except NotDone as error:
            told = error
    proxy.wait_until_quiet()
    if name == "pay":
        assert (told["invoice"], count_changes(server), fence.alerts) == (7, 1, [])
    elif name == "send_receipt":
        assert "not known" in str(told)
        assert (count_changes(server), len(fence.alerts)) == (int(fault is not Fault.LOST_REQUEST), 1)
    else:
        assert "was not done" in str(told)
        assert (server.records, fence.alerts) == (OLDER, [])


@pytest.mark.parametrize(("name", "arguments"), CALLS)
def test_each_tool_passes_the_probe(page, server, name, arguments):
    def reset():
        server.records = dict(OLDER)

    rejected = arguments | {list(arguments)[-1]: ""}
    report = probe_blocking(page[name], arguments, observe=lambda: dict(server.records), reset=reset, refused=rejected)
    assert report.ok, report


def test_the_pages_own_test_passes(page):
    page["test_open_ticket"]()


def build_script():
    """The model asks for the payment and the mail twice."""
    calls = [*CALLS, CALLS[0], CALLS[-1]]
    return Script(*(Ask(name, arguments, f"call_{number}") for number, (name, arguments) in enumerate(calls)))


def test_the_agent_runs(page, server, tmp_path):
    from tests.support.frameworks.on_langchain import Follows

    try:
        asyncio.run(
            page["serve"](Follows(script=build_script()), [("chat-7", {"turn": "m1", "after": None}, "Please")])
        )
    finally:
        end_processors(tmp_path / "agent.epochfence")
    assert count_changes(server) == len(CALLS)


def read_row(module, fence, **names):
    """Evaluate the row of a framework. Return what its line builds, and the options for its run."""
    require(module)
    (row,) = [line for line in PAGE.splitlines() if f"| `{module}` |" in line]
    line, *run_options = re.findall(r"`([^`]*[(=][^`]*)`", row)
    names |= vars(import_module(f"epochfence.agents.{module}")) | {"fence": fence, "ids": {"turn": "m1", "after": None}}
    return eval(line, names), eval(f"dict({', '.join(run_options)})", names)


async def run_pydantic_ai(fence, tools, script):
    from pydantic_ai import Agent

    from tests.support.frameworks.on_pydantic_ai import follows

    agent, options = read_row("pydantic_ai", fence, Agent=Agent, TOOLS=tools, model=follows(script))
    await agent.run("Please", **options)


async def run_openai_agents(fence, tools, script):
    from agents import Agent, Runner

    from tests.support.frameworks.on_openai_agents import follows

    agent, options = read_row("openai_agents", fence, Agent=Agent, TOOLS=tools)
    await Runner.run(agent.clone(model=follows(script)), "Please", **options)


async def run_fastmcp(fence, tools, script):
    from fastmcp import Client, FastMCP

    server, _ = read_row("fastmcp", fence, FastMCP=FastMCP, TOOLS=tools)
    async with Client(server) as client:
        while isinstance(ask := script.reply([], []), Ask):
            await client.call_tool(ask.tool, ask.arguments)


@pytest.mark.parametrize("run", [run_pydantic_ai, run_openai_agents, run_fastmcp])
def test_the_line_for_a_framework_runs(page, server, run):
    async def main():
        async with MemoryFence.open(page["TOOLS"], tenant=None) as fence:
            await run(fence, page["TOOLS"], build_script())

    asyncio.run(main())
    assert count_changes(server) == len(CALLS)


def test_the_line_for_adk_is_the_one_that_its_own_environment_runs():
    line = "root_agent=agent, plugins=[FencePlugin(fence)])"
    assert line in PAGE
    assert line in (ROOT / "docs/guides/frameworks.md").read_text("utf-8")
