"""`epochfence mcp` between public servers and the official SDKs' clients."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from mcp import Client, StdioServerParameters
from mcp_types import CallToolResult

from tests.support.mcp_peers import held_answers, node_packages
from tests.support.mcp_peers.mcp_client import Fence, log_in_file
from tests.support.processes.verbs import command_line, environment
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="programs")]

MEMORY = """
[tools.create_entities]
timeout_s = 5
undo = "delete_entities"
undo_arguments = { entityNames = "$.result.structuredContent.entities[*].name" }
"""
FILES = """
[tools.write_file]
timeout_s = 1
before = "read_text_file"
before_arguments = { path = "$.arguments.path" }
undo = "write_file"
undo_arguments = { path = "$.arguments.path", content = "$.before.text" }
"""


def run(fence: Fence, scene: Callable[[Client], Awaitable[None]]) -> None:
    """A scene with the Python SDK's client, which was told to start `epochfence mcp`."""
    command, *arguments = command_line("mcp", str(fence.config))
    started = StdioServerParameters(command=command, args=arguments, env={**environment(), **fence.variables})

    async def play() -> None:
        async with asyncio.timeout(120), Client(started) as client:
            await scene(client)

    asyncio.run(play())


def said(result: CallToolResult) -> str:
    return "".join(getattr(part, "text", "") for part in result.content)


async def call(client: Client, tool: str, arguments: dict[str, Any]) -> CallToolResult:
    """Call a fenced tool. The fence of a new daemon may not be held yet."""
    while "was not started" in said(result := await client.call_tool(tool, arguments)):
        pass
    return result


@contextmanager
def stopped(pid: int) -> Iterator[None]:
    """A server that is slow: what it was asked meanwhile it does afterwards."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_only_what_a_late_call_has_made_is_undone(tmp_path: Path) -> None:
    """Undone by its arguments, it would have deleted an entity that was there before, with years of notes."""

    def entities(*names: str) -> dict[str, Any]:
        return {"entities": [{"name": name, "entityType": "seat", "observations": ["noted"]} for name in names]}

    async def scene(client: Client) -> None:
        async def names() -> list[str]:
            graph = await client.call_tool("read_graph", {})
            return [entity["name"] for entity in graph.structured_content["entities"]]

        assert not (await call(client, "create_entities", entities("old"))).is_error
        with stopped(fence.server_pid()):
            late = await call(client, "create_entities", entities("old", "new"))
        assert late.is_error
        assert "Any partial or late effect is being undone" in said(late)
        await asyncio.to_thread(until, lambda: "open calls: 0" in fence.verb("status").stdout, "the undo")
        assert await names() == ["old"]

    variables = {**log_in_file(tmp_path), "MEMORY_FILE_PATH": str(tmp_path / "memory.jsonl")}
    with Fence(tmp_path / "own", MEMORY, server=node_packages.server("server-memory"), **variables) as fence:
        run(fence, scene)


def test_a_file_that_was_overwritten_too_late_is_written_back(tmp_path: Path) -> None:
    notes = tmp_path / "files" / "notes.txt"
    notes.parent.mkdir()
    notes.write_text("years of notes", "utf-8")
    hold = tmp_path / "hold"
    holding = [sys.executable, held_answers.__file__, "write_file", str(hold)]
    server = [*holding, *node_packages.server("server-filesystem", str(notes.parent))]

    async def scene(client: Client) -> None:
        hold.touch()
        late = await call(client, "write_file", {"path": str(notes), "content": "overwritten"})
        assert "Any partial or late effect is being undone" in said(late)
        await asyncio.to_thread(until, lambda: notes.read_text("utf-8") == "overwritten", "the late write")
        hold.unlink()
        await asyncio.to_thread(until, lambda: notes.read_text("utf-8") == "years of notes", "the notes to be back")

    with Fence(tmp_path / "own", FILES, server=server, **log_in_file(tmp_path)) as fence:
        run(fence, scene)


def everything(command: list[str], **variables: str) -> dict[str, Any]:
    """What the TypeScript SDK's client gets, without ids and times."""
    script = node_packages.script("everything.mjs", *command)
    done = subprocess.run(
        script, env={**environment(), **variables}, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    changing = r"\d\d?:\d\d:\d\d [AP]M|\d{4}-\d\d-\d\dT[\d:.]+Z|[0-9a-f-]{32,36}"
    seen: dict[str, Any] = json.loads(re.sub(changing, "…", done.stdout))
    assert "notifications/tools/list_changed" in seen.pop("told")  # what else came until then is chance
    del seen["progress"][3:]  # the client drops one that comes with the answer
    return seen


def test_sampling_elicitation_progress_and_images_are_the_same_behind_the_fence(tmp_path: Path) -> None:
    """Also where the tools are fenced, if they answer in time."""
    server = node_packages.server("server-everything")
    bare = everything(server)
    names = [tool["name"] for tool in bare["tools"]["tools"]]
    assert "trigger-elicitation-request" in names
    fenced = "".join(f"[tools.{name}]\ntimeout_s = 60\n" for name in names)
    for number, config in enumerate(("", fenced)):
        with Fence(tmp_path / str(number), config, server=server, **log_in_file(tmp_path)) as fence:
            assert everything(command_line("mcp", str(fence.config)), **fence.variables) == bare
