"""The tools without a table in a config with `other_tools = "finish"`: which of them are fenced, and their names.

A tool passes through if it only reads, by its `readOnlyHint` or else by a name such as `get_issue`. Any other tool is
finished. The next daemon needs the names of these tools, to find the calls that a killed daemon has left open.
"""

import json
import re
from contextlib import suppress
from pathlib import Path

from epochfence.errors import EpochfenceError
from epochfence.logger import Log
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.asyncio_compat import timeout
from epochfence.system.files import replace_file

log = Log()

_NAME = re.compile(r"[^\x00-\x1f\ud800-\udfff]{1,200}")
"""The log can hold these names. A call with another name passes through, and its server refuses it."""
_MOST_NAMES = 10_000
_LIST_S = 5.0


def stored_names(file: Path) -> list[str]:
    """The tools that earlier daemons have finished without a table."""
    with suppress(OSError, ValueError, TypeError):
        return [str(name) for name in json.loads(file.read_bytes())]
    return []


def store_name(file: Path, name: str) -> None:
    """Store the name of a tool before its first call opens. Raises OSError."""
    replace_file(file, json.dumps([*stored_names(file), name][-_MOST_NAMES:]))


async def list_tools(session: Session) -> None:
    """Fill `session.tools`, as far as the server lists them in time. An unlisted tool is judged by its name."""
    try:
        async with timeout(_LIST_S):
            await session.list_tools()
    except (EpochfenceError, ServerGoneError, TimeoutError) as error:
        # The error's text may quote the server, so only its class is logged.
        log.warning("the list of tools is incomplete", listed=len(session.tools), kind=type(error).__name__)


def may_have_effect(session: Session, name: str) -> bool:
    """Whether calls of a tool without a table are finished, by what the session knows of the tool."""
    listed = session.tools.get(name) or ListedTool(name)
    return not listed.is_safe_to_call and _NAME.fullmatch(name) is not None
