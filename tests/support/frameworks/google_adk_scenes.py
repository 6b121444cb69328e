"""The tests of the adapter for Google's Agent Development Kit. tests/system/test_google_adk.py runs them."""

import asyncio
import json
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import cycle
from typing import Any
from unittest.mock import patch

import pytest
from google.adk.agents import ParallelAgent
from google.adk.tools import FunctionTool, ToolContext
from google.adk.tools.openapi_tool import OpenAPIToolset
from google.genai.types import FunctionResponse, Part

from epochfence.agents import Fence, fenced
from epochfence.testing import MemoryCluster
from epochfence.testing.adapter_scenes import SCENES, Ask, Script, play
from tests.support.frameworks.conversation import Seats, books, in_a_fence
from tests.support.frameworks.on_google_adk import Drives, agent_with
from tests.support.logs.file_log import address, end_processors
from tests.support.processes.docstring_examples import run_example
from tests.support.providers.clients import CLIENTS_OF_ADK, through
from tests.support.providers.conversations import SEEDS, talk_at_random


def test_the_example_in_the_docstring_runs(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("EPOCHFENCE_LOG", address(tmp_path))
    try:
        assert run_example("epochfence.agents.google_adk")["app"].plugins
    finally:
        for log in tmp_path.glob("*.epochfence"):
            end_processors(log)


@pytest.mark.parametrize("scene", SCENES)
def test_the_adapter_passes_the_scene(scene: str) -> None:
    play(scene, Drives)


@pytest.mark.parametrize(("scene", "client"), zip(SCENES, cycle(CLIENTS_OF_ADK)))
def test_the_adapter_passes_the_scene_with_a_real_client(scene: str, client: str) -> None:
    with through("google_adk", client):
        play(scene, Drives)


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("client", CLIENTS_OF_ADK)
def test_a_provider_accepts_each_request_of_a_conversation_with_accidents(client: str, seed: int) -> None:
    with through("google_adk", client) as provider:
        talk_at_random(Drives, provider, seed * len(CLIENTS_OF_ADK) + CLIENTS_OF_ADK.index(client))


def test_a_tool_that_asks_for_a_confirmation_has_its_effect_afterwards() -> None:
    seats, script, driver = Seats(), Script(books(1)), Drives("trip-7")

    @fenced(undo=seats.free)
    async def book(seat: int, tool_context: ToolContext) -> str:
        """Book a seat."""
        if tool_context.tool_confirmation is None:
            tool_context.request_confirmation(hint="sure?")
            return "waiting"
        return await seats.take(seat, 0, fails=False)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with({"book": book}, script)
        *_, question = [call for event in await driver.run(fence, agent) for call in event.get_function_calls()]
        yes = FunctionResponse(id=question.id, name=question.name, response={"confirmed": True})
        await driver.run(fence, agent, Part(function_response=yes))
        assert (seats.starts, script.times_read("seat 1 is yours")) == ([1], 1)


def test_a_callback_of_the_agent_can_still_forbid_a_tool() -> None:
    seats, script = Seats(), Script(books(1))
    book = seats.booking()

    def forbid(tool: Any, args: Any, tool_context: Any) -> dict[str, str]:
        return {"error": "forbidden"}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await Drives("trip-7").run(fence, agent_with({"book": book}, script, before_tool_callback=forbid))
        assert (seats.starts, script.times_read("forbidden")) == ([], 1)


def test_agents_that_run_side_by_side_do_not_get_the_calls_of_each_other() -> None:
    book, scripts = Seats().booking(), {seat: Script(books(seat, wait=seat)) for seat in (1, 2, 3)}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        clerks = [agent_with({"book": book}, script, f"clerk_{seat}") for seat, script in scripts.items()]
        await Drives("trip-7").run(fence, ParallelAgent(name="all", sub_agents=clerks))
        assert [script.times_read("is yours") for script in scripts.values()] == [1, 1, 1]


def test_a_rewind_after_a_cancelled_run_takes_back_the_call_that_is_still_in_flight() -> None:
    seats, driver = Seats(), Drives("trip-7")
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await driver.turn(fence, {"book": book}, Script(books(1)))
        saved = await driver.save()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(driver.turn(fence, {"book": book}, Script(books(2, wait=4))), 2)
        await driver.rewind(fence, saved)
        assert (seats.starts, seats.taken) == ([1, 2], [1])


@pytest.mark.parametrize("hook", ["hides", "raises"])
def test_a_restored_answer_passes_the_callback_after_the_tool(hook: str) -> None:
    book, script = Seats().booking(), Script(books(1))

    def after(tool: Any, args: Any, tool_context: Any, tool_response: str) -> dict[str, str]:
        if hook == "raises":
            raise PermissionError
        return {"result": tool_response.replace("yours", "[hidden]")}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await Drives("trip-7").turn(fence, {"book": book}, script)
        await Drives("trip-7").run(fence, agent_with({"book": book}, script, after_tool_callback=after))
        told = "seat 1 is [hidden]" if hook == "hides" else "was done"
        assert (script.times_read("yours"), script.times_read(told)) == (0, 1)


def test_the_call_of_a_cancelled_run_is_restored() -> None:
    book, script, driver = Seats().booking(), Script(books(1, wait=4)), Drives("trip-7")

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(driver.turn(fence, {"book": book}, script), 2)
        await driver.turn(fence, {"book": book}, script)
        assert script.times_read("seat 1 is yours") == 1


def test_a_note_leaves_the_request_in_the_turn_of_an_agent_without_a_history() -> None:
    book, script, driver = Seats().booking(), Script(books(2)), Drives("trip-7")

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await driver.turn(fence, {"book": book}, Script(books(1)))
        await fence.rollback(driver.conversation)
        await driver.run(fence, agent_with({"book": book}, script, include_contents="none"))
        assert (script.times_read("please"), script.times_read("taken back")) == (1, 1)


@pytest.mark.parametrize("kind", ["function", "OpenAPI"])
def test_a_tool_object_is_fenced_with_its_arguments_by_name(kind: str) -> None:
    starts, undone = [], []

    def book(seat: int) -> dict[str, str]:
        """Book a seat."""
        starts.append(seat)
        if seat == 2:
            raise ConnectionResetError
        return {"text": f"seat {seat} is yours"}

    class Shop(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            try:
                status, body = 200, book(**json.loads(self.rfile.read(int(self.headers["content-length"]))))
            except ConnectionResetError:
                status, body = 500, {}
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    async def scene(url: str) -> None:
        schema = {"type": "object", "properties": {"seat": {"type": "integer"}}}
        post = {"operationId": "book", "requestBody": {"content": {"application/json": {"schema": schema}}}}
        spec = {"openapi": "3.0.0", "servers": [{"url": url}], "paths": {"/seats": {"post": post}}}
        original = FunctionTool(book) if kind == "function" else OpenAPIToolset(spec_dict=spec).get_tool("book")
        made = fenced(undo=lambda undo: undone.append(undo.args["seat"]), key=lambda args: args["seat"], settle=0)(
            original
        )
        assert made._get_declaration() == original._get_declaration()
        script = Script(*(Ask("book", {"seat": seat}, f"call_{at}") for at, seat in enumerate((1, 1, 2))))
        async with Fence.open([made], connection=MemoryCluster().connect()) as fence:
            await Drives("trip-7").turn(fence, {"book": made}, script)
        assert (script.times_read("seat 1 is yours"), script.times_read("book was not done")) == (2, 1)

    with HTTPServer(("127.0.0.1", 0), Shop) as server, patch.dict(os.environ, NO_PROXY="127.0.0.1"):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            asyncio.run(scene(f"http://127.0.0.1:{server.server_port}"))
        finally:
            server.shutdown()
    assert (starts, set(undone)) == ([1, 2], {2})
