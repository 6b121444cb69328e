"""`epochfence mcp check`: lists a server's tools, how the config treats each, and what each still needs.

It calls no tool, and suggests no undo: only the config's author knows what a tool does. A *need* is a line without
which the proxy is safe but cautious, such as `harmless`. A *warning* is a mismatch with the server, and fails it.
"""

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring.config_mistakes import find_mistakes
from epochfence.mcp_proxy.authoring.generated_config import format_server_table
from epochfence.mcp_proxy.config import Config, ServerConfig, ToolConfig, parse_config, read_config
from epochfence.mcp_proxy.fence.unconfigured_tools import is_read
from epochfence.mcp_proxy.json_paths import uses_root
from epochfence.mcp_proxy.transport.initialization import initialize_session
from epochfence.mcp_proxy.transport.messages import UpstreamServer
from epochfence.mcp_proxy.transport.servers import Handshake, attach_signed_in_user, create_server
from epochfence.mcp_proxy.transport.session import PassThrough, ServerGoneError, Session, SessionFence
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.files import replace_file
from epochfence.system.tasks import timeout
from epochfence.text.names import suggest_name

_STARTUP_TIMEOUT_S = 60.0
"""`npx` may have to install the server first."""
NEEDS = {
    "reads": "if the tool only reads, add its name to `reads` in [server]. Until then its calls are logged",
    "harmless": "a pattern for the errors after which nothing was done. Until then every error is escalated",
    "failed": (
        "a pattern for the errors that come without isError, or false if there are none. "
        "Until then an answer that looks like an error is escalated"
    ),
    "lookup_absent": "a pattern for the lookup's whole answer if it finds nothing. Until then the lookup is not used",
    "deferred": "true if the server may answer before the effect exists, else false. Until then the undo is escalated",
}
"""The explanation of each key that a tool may need."""


@asynccontextmanager
async def open_session(
    config: Config,
    wrap_server: Callable[[UpstreamServer], UpstreamServer] = lambda server: server,
    fence: SessionFence | None = None,
    send_to_client: Callable[[bytes], Awaitable[None]] | None = None,
) -> AsyncIterator[Session]:
    """Start the configured server, and yield an initialized session.

    `wrap_server` can intercept the traffic. Without a `fence`, all calls pass through. Raises EpochfenceError if the
    server exits or does not respond.
    """
    stderr = os.fdopen(os.dup(sys.stderr.fileno()), "wb", buffering=0)  # npx writes its errors there
    launch_options = Handshake(environment=dict(os.environ), directory=str(Path.cwd()), stderr=stderr)
    server = create_server(config.server, attach_signed_in_user(config.server, launch_options))
    await server.start()
    session = Session(wrap_server(server), fence or PassThrough(), send_to_client)
    relay_task = asyncio.create_task(session.relay())
    advice = "Check that its URL is an MCP endpoint"
    if config.server.command:  # its arguments may hold secrets
        advice = f"Run its command ({config.server.command[0]} ...) by hand, and check that it serves MCP on stdio"
    try:
        async with timeout(_STARTUP_TIMEOUT_S):
            await initialize_session(session)
        yield session
    except ServerGoneError:
        raise EpochfenceError(f"the server disconnected without responding. {advice}") from None
    except TimeoutError:
        raise EpochfenceError(f"the server did not answer within {_STARTUP_TIMEOUT_S:.0f} s. {advice}") from None
    finally:
        await session.close()
        relay_task.cancel()


async def fetch_tools(session: Session, server: ServerConfig) -> dict[str, ListedTool]:
    """List the server's tools by name. Those in the config's `reads` count as read-only."""
    await session.list_tools()
    return {name: replace(tool, is_read_only=is_read(server, tool)) for name, tool in session.tools.items()}


class ToolAssessment(NamedTuple):
    """The result of checking one tool. The field names are the keys of the JSON output."""

    tool: str
    has_effect: bool
    fenced: bool
    undone: str
    needs: list[str]  # keys of `NEEDS`
    warnings: list[str]


async def assess_tools(config: Config) -> list[ToolAssessment]:
    """Start the server, and assess every tool that it lists or the config names."""
    async with open_session(config) as session:
        tools = await fetch_tools(session, config.server)
    return [_assess_tool(config, name, tools) for name in dict.fromkeys([*tools, *config.tools, *config.server.reads])]


def _assess_tool(config: Config, name: str, tools: Mapping[str, ListedTool]) -> ToolAssessment:
    has_effect = not is_read(config.server, tools.get(name) or ListedTool(name))
    if (table := config.tools.get(name)) is not None:
        warnings = list(find_mistakes(name, table, tools))
        return ToolAssessment(name, has_effect, True, _describe_undo(name, table), list(_find_needs(table)), warnings)
    if not has_effect:
        warnings = [] if name in tools else [f"`reads` names a tool that the server lacks. {suggest_name(name, tools)}"]
        return ToolAssessment(name, False, False, "only reads", [], warnings)
    if config.server.other_tools == "pass":
        return ToolAssessment(name, True, False, 'passes through, by other_tools = "pass"', [], [])
    needs = [] if tools[name].is_marked_as_write else ["reads"]
    return ToolAssessment(name, True, True, _describe_undo(name, config.default_tool_config), needs, [])


def _describe_undo(name: str, table: ToolConfig) -> str:
    if not table.has_undo:
        return "no undo: a call is finished" if table.in_doubt == "finish" else "no undo: a late call is escalated"
    if table.undo == name and table.writes_back:
        return "written back"
    source = "answer" if uses_root(table.templates, "result") else "arguments"
    return f"by {table.undo or table.undo_new}, from its {source}"


def _find_needs(table: ToolConfig) -> Iterator[str]:
    if table.acts_on_errors and table.harmless is None:
        yield "harmless"
    if table.acts_on_errors and table.failed is None:
        yield "failed"
    if table.lookup is not None and table.lookup_absent is None:
        yield "lookup_absent"
    if table.needs_deferred:
        yield "deferred"


def format_new_config(path: Path, command: list[str]) -> str:
    name = re.sub(r"[^\w.-]+", "-", path.stem)[:64] or "server"
    reads = "reads = []  # the tools that only read, if the server does not mark them"
    return "\n".join([*format_server_table(name, command), reads, ""])


def write_config(path: Path, text: str) -> None:
    """Raises UsageError."""
    try:
        replace_file(path.resolve(), text, private=True)  # the command may contain secrets
    except OSError as error:
        advice = "Check that its directory exists and is writable"
        raise UsageError(f"cannot write {path}: {error.strerror}. {advice}") from None


def require_same_server(path: Path, server_toml: str) -> None:
    """Raise UsageError if `server_toml` names a different server than the file at `path`."""
    server = read_config(path).server
    requested = parse_config(server_toml, path).server
    if (server.command, server.url) != (requested.command, requested.url):
        raise UsageError(
            f"{path} exists and names another server. Words after the file are a server's command, not tool names: "
            "leave them out to check all tools. For another server, edit [server] or use a new file name"
        )
