"""A lane of calls through `epochfence serve`, with a log in a file. With `python`, the Python clients make them."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

from bench.calls.durable import http_lanes, lanes
from epochfence.clients import Compensator, FileJournal, Planner, ToolGateway, ToolRun, connect

_SERVER, _TOOL = 8080, 3000
_URL = f"http://{lanes.LOOPBACK}:{_TOOL}"
_CONFIG = f'[tools.step]\nurl = "{_URL}"\nundo_url = "{_URL}"\ntimeout_s = {lanes.STEP_TIMEOUT_S}\n'


@asynccontextmanager
async def over_http() -> AsyncIterator[lanes.Lane]:
    Path("tools.toml").write_text(_CONFIG)
    variables = {**os.environ, "EPOCHFENCE_HTTP_TOKEN": "bench", "EPOCHFENCE_LOG": "file:log"}
    command = ["-m", "epochfence", "serve", "tools.toml", "--listen", str(_SERVER)]
    async with await asyncio.start_server(http_lanes.serve_tool, lanes.LOOPBACK, _TOOL):
        await asyncio.create_subprocess_exec(sys.executable, *command, env=variables)

        async def lane(name: str) -> int:
            def build(step: int) -> tuple[str, object]:
                first_lines = f"PUT /v1/calls/{name}-{step} HTTP/1.1\r\nAuthorization: Bearer bench"
                return first_lines, {"tool": "step", "arguments": {"lane": name}}

            return await http_lanes.run_lane(_SERVER, build, lambda call: call["answer"])

        yield lane


async def _step(run: ToolRun) -> str:
    return json.dumps(await lanes.tool(json.loads(run.arguments or b"")["lane"]))


@asynccontextmanager
async def in_python() -> AsyncIterator[lanes.Lane]:
    with FileJournal("journal") as journal:
        async with (
            connect("file:log") as connection,
            Compensator(connection, {"step": _step}, journal=journal),
            ToolGateway(connection, {"step": _step}, journal=journal, concurrency=lanes.AT_ONCE, failed=None),
            Planner(connection) as planner,
        ):

            async def lane(name: str) -> int:
                for steps in count(1):
                    outcome = await planner.call("step", {"lane": name}, call_id=f"{name}-{steps}")
                    if outcome.payload != b"true":
                        break
                return steps

            yield lane


if __name__ == "__main__":
    lanes.main(in_python() if sys.argv[2:] == ["python"] else over_http())
