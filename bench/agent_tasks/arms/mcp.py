"""The arms with MCP: a server for each conversation, directly or behind `epochfence mcp`.

The conversations share the proxy's daemon. Each task is an account of its own, so it gets no notes about another.
"""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from subprocess import PIPE
from tempfile import TemporaryDirectory

from bench.agent_tasks.arms.mcp_client import BY_MODEL, McpSession
from bench.agent_tasks.arms.session import OpenSession, Session, describe_error
from bench.agent_tasks.backend import BACKEND_ERRORS, Backend
from bench.agent_tasks.product import COMMAND, build_environment
from bench.agent_tasks.sockets import listen
from bench.agent_tasks.task import Json, Tool, list_functions

_CLIENT_TIMEOUT_S = 60  # the TypeScript SDK's default. Behind the proxy, the deadline is in the config


def build_config(command: list[str], tools: Sequence[Tool], timeout_s: float) -> str:
    lines = [
        "[server]",
        'name = "backend"',
        f"command = {json.dumps(command)}",
        'account = ["BACKEND_ACCOUNT"]',
        f"settle_s = {timeout_s}",
        f"reads = {json.dumps([tool.search_name for tool in tools])}",
        "harmless = '^(Error: )?(409|422|429) '",
        r"doubtful = '^(Error: )?(5\d\d |Connection reset)'",
    ]
    for tool in tools:
        paths = ", ".join(f'{name} = "$.arguments.{name}"' for name in tool.parameters)
        lines += ["", f"[tools.{tool.name}]", f"timeout_s = {timeout_s}"]
        lines.append("failed = '^Error'" if tool.returns_errors else "failed = false")
        if tool.key:
            lines.append(f'key = "$.arguments.{tool.key}"')
        if tool.finishes:
            lines += ['in_doubt = "finish"', f"max_timeout_s = {timeout_s}"]
        if tool.key and tool.finishes and tool.recovery == "none":
            lines.append("allow_resend = true")
        if tool.has_undo:
            lines += [f'undo = "{tool.cancel_name}"', f"undo_arguments = {{ {paths} }}"]
        if tool.recovery == "lookup":
            lines += [
                f'lookup = "{tool.search_name}"',
                f"lookup_arguments = {{ {paths} }}",
                r"lookup_absent = '^\[\]$'",
            ]
    return "\n".join(lines) + "\n"


class BackendService:
    """Answers the MCP servers from the backend of their account."""

    def __init__(self, tools: Sequence[Tool]) -> None:
        self.backends: dict[str, Backend] = {}
        self._functions = list_functions(tools, search=True)

    async def answer(self, request: Json) -> Json:
        if request["method"] == "tools/list":
            tools = [
                {"name": name, "description": function.description, "inputSchema": function.schema}
                for name, function in self._functions.items()
            ]
            return {"tools": tools}
        backend = self.backends[request["account"]]
        params = request["params"]
        by_model = BY_MODEL in params.get("_meta", {})
        function = self._functions[params["name"]]
        try:
            answer = await backend.call(function, params["arguments"], by_model=by_model)
        except BACKEND_ERRORS as error:
            if function.tool.returns_errors:
                return {"content": [{"type": "text", "text": describe_error(error)}]}
            return {"content": [{"type": "text", "text": str(error)}], "isError": True}
        return {"content": [{"type": "text", "text": json.dumps(answer, ensure_ascii=False, sort_keys=True)}]}


def _stop_daemon(state: Path) -> None:
    """It would exit by itself, but only after a minute."""
    for file in state.rglob("keeper.json"):
        with suppress(ProcessLookupError):
            os.kill(json.loads(file.read_text("utf-8"))["pid"], signal.SIGTERM)


@asynccontextmanager
async def open_mcp_arm(tools: Sequence[Tool], timeout_s: float, log: str | None) -> AsyncIterator[OpenSession]:
    """Without a `log`, the arm is unfenced."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True)))
        service = BackendService(tools)
        await stack.enter_async_context(await listen(folder / "backend", service.answer))
        command = [sys.executable, "-S", "-m", "bench.agent_tasks.arms.mcp_server", str(folder / "backend")]
        environment = build_environment()
        if log is not None:
            config = folder / "backend.toml"
            config.write_text(build_config(command, tools, timeout_s), "utf-8")
            command = [*COMMAND, "mcp", str(config)]
            environment |= {"EPOCHFENCE_LOG": log, "XDG_STATE_HOME": str(folder)}
            stack.callback(_stop_daemon, folder)
        starts = asyncio.Semaphore(2)  # a burst of new processes could make a healthy call miss its deadline

        async def open_session(conversation: str, backend: Backend) -> Session:
            account = str(id(backend))
            service.backends[account] = backend
            async with starts:
                variables = environment | {"BACKEND_ACCOUNT": account}
                process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, env=variables)
                session = McpSession(process, timeout_s if log is None else _CLIENT_TIMEOUT_S)
                stack.push_async_callback(session.close)
                await session.initialize()
            return session

        yield open_session
