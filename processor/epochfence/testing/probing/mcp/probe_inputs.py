"""Checks the inputs of `mcp probe` against the server, so that none is silently without effect."""

import json
import re
import shlex
import sys

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.fence.not_found_patterns import looks_like_not_found
from epochfence.mcp_proxy.fence.server_errors import get_error_text, is_protocol_error
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.testing.probing.mcp.server_state import ServerState, call_tool, format_request
from epochfence.text.formatting import printable
from epochfence.text.names import split_words

_DELETE_VERBS = frozenset(["clear", "del", "delete", "destroy", "drop", "purge", "remove", "reset", "truncate", "wipe"])


def warn(message: str) -> None:
    print(printable(f"epochfence: {message}"), file=sys.stderr)


def format_example(tool: ListedTool, *, as_read: bool) -> str:
    arguments = json.dumps(dict.fromkeys(tool.required, "..."))
    return "--read " + shlex.quote(f"{tool.name} {arguments}") if as_read else shlex.join([tool.name, arguments])


def reject_deleting_read(read: ToolRequest, tool: ListedTool) -> None:
    """Raise UsageError if a warning would come too late. The server's hint is not enough: `run_sql` also reads."""
    is_dry_run = any(value and re.search(r"(?i)dry.?run|preview", name) for name, value in read.arguments.items())
    if _DELETE_VERBS.intersection(split_words(tool.name)[:1]) and not tool.is_read_only and not is_dry_run:
        raise UsageError(
            f"--read {tool.name} seems to delete data, and a --read is repeated and never undone. "
            "The probe changed nothing. Name a call that only reads"
        )


def warn_of_missing_arguments(request: ToolRequest, tool: ListedTool, *, as_read: bool) -> None:
    label = f"--read {tool.name}" if as_read else tool.name
    if missing := tool.find_missing(request.arguments):
        warn(f"{label} lacks required arguments: {', '.join(missing)}. Write {format_example(tool, as_read=as_read)}")


async def require_valid_read(session: Session, read: ToolRequest, tool: ListedTool) -> None:
    """Raise if the server rejects the request itself. Any other error may only mean that the object is yet to come."""
    response = await call_tool(session, read)
    error = get_error_text(response)
    if error is not None and (is_protocol_error(response) or tool.find_missing(read.arguments)):
        fix = f"Write {format_example(tool, as_read=True)}, with literal values"
        raise EpochfenceError(f"--read {read.tool} fails with {error!r:.200}. The probe changed nothing. {fix}")


async def explain_unusable_read(
    session: Session, read: ToolRequest, tool: ListedTool, old_state: ServerState, new_state: ServerState
) -> str | None:
    """Say why a `--read` cannot show a change. A refused one repeats its error, which looks like an unchanged state."""
    key = format_request(read)
    if key not in old_state:
        return f"--read {read.tool} answers differently each time. Leave it out. If it writes, undo that yourself"
    if old_state[key] != new_state[key]:
        return None
    response = await call_tool(session, read)
    error = get_error_text(response)
    fix = f"Write {format_example(tool, as_read=True)}, with literal values"
    if tool.find_missing(read.arguments) or is_protocol_error(response) or (error and not looks_like_not_found(error)):
        return f"--read {read.tool} gives {new_state[key]!r:.200} both before and after the call. {fix}"
    if error:  # it would still show an object that the undo creates by mistake
        warn(f"--read {read.tool} finds nothing before or after the call. Should it show the effect? {fix}")
    return None
