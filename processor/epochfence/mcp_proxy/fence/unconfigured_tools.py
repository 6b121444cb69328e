"""Handles tools that have no `[tools.NAME]` table, when the config has `other_tools = "finish"`.

A tool passes through only if the server's `readOnlyHint` or the config's `reads` says that it only reads. All others
are fenced. Their names are persisted, so that the next daemon can find the calls that a killed daemon left open.
"""

import json
import re
from contextlib import suppress
from pathlib import Path

from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.files import replace_file
from epochfence.system.tasks import timeout

log = Logger()

_STORABLE_NAME = re.compile(r"[^\x00-\x1f\ud800-\udfff]{1,200}")
"""The log cannot store other names. Such calls are forwarded for the server to reject."""
_MAX_STORED_NAMES = 10_000
_LIST_TIMEOUT_S = 5.0


def load_names(file: Path) -> list[str]:
    with suppress(OSError, ValueError, TypeError):
        return [str(name) for name in json.loads(file.read_bytes())]
    return []


def store_name(file: Path, name: str) -> None:
    """Store the name of a tool before its first call opens. Raises OSError."""
    replace_file(file, json.dumps([*load_names(file), name][-_MAX_STORED_NAMES:]))


async def list_tools(session: Session) -> None:
    """Populate `session.tools` on a best-effort basis. A tool that remains unlisted has no hint."""
    try:
        async with timeout(_LIST_TIMEOUT_S):
            await session.list_tools()
    except (EpochfenceError, ServerGoneError, TimeoutError) as error:
        # The error's text may quote the server, so only its class is logged.
        log.warning("the list of tools is incomplete", listed=len(session.tools), kind=type(error).__name__)


def is_read(server: ServerConfig, tool: ListedTool) -> bool:
    return tool.is_read_only or tool.name in server.reads


def may_have_effect(server: ServerConfig, session: Session, name: str) -> bool:
    tool = session.tools.get(name) or ListedTool(name)
    return not is_read(server, tool) and _STORABLE_NAME.fullmatch(name) is not None
