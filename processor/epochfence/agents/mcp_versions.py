"""Compatibility shims for `mcp` 1 and 2, and for FastMCP 3 and 4, which build on them.

Both are supported because packages such as langchain-mcp-adapters pin version 1.
"""

import re
from collections.abc import Mapping
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

from epochfence.errors import extra, format_install_command

with extra("mcp"):
    from mcp import types
    from mcp.server.auth.provider import AccessToken
    from mcp.shared import exceptions


def require_version(package: str, installed: str, *, minimum: tuple[int, int]) -> None:
    """Raise ImportError if `package` is too old, suggesting the extra of the same name."""
    if tuple(map(int, re.findall(r"\d+", installed))) < minimum:
        problem = f"{package} {installed} is too old for epochfence"
        command = format_install_command(package)
        raise ImportError(f"{problem}: this needs the extra `{package}`: {command}", name=package)


_MCP_VERSION = version("mcp")
IS_VERSION_1 = _MCP_VERSION.startswith("1.")


def is_error(result: object) -> bool:
    if IS_VERSION_1 and isinstance(result, types.CallToolResult):
        return bool(vars(result)["isError"])
    return bool(getattr(result, "is_error", False))


if TYPE_CHECKING or not IS_VERSION_1:
    require_version("mcp", _MCP_VERSION, minimum=(2, 4))

    from mcp.server.context import CallNext as CallNext
    from mcp.server.context import HandlerResult as HandlerResult
    from mcp.server.context import ServerRequestContext as ServerRequestContext
    from mcp.server.extension import Extension as Extension
    from mcp_types import InputRequiredResult as InputRequiredResult

    def build_protocol_error(message: str) -> Exception:
        """Build an exception that reaches the client as a JSON-RPC error rather than a tool result."""
        return exceptions.MCPError(types.INTERNAL_ERROR, message)

    def get_meta_and_handle(context: Any) -> tuple[Mapping[str, Any] | None, object]:
        """Return the request's `_meta` and an object that is unique to the request."""
        return context.meta, context.session

    def get_subject(token: AccessToken) -> str | None:
        """Return the authenticated user's id."""
        return token.subject

else:
    require_version("mcp", _MCP_VERSION, minimum=(1, 30))

    from mcp.shared.context import RequestContext

    ServerRequestContext = RequestContext
    CallNext = HandlerResult = Any
    Extension = object

    class InputRequiredResult:
        """Placeholder that is never returned: in version 1, a tool awaits client input instead."""

    class _RequestHandle:
        """Identifies a request. In version 1, a client's requests share one session, and contexts are unhashable."""

    def build_protocol_error(message: str) -> Exception:
        """Build a JSON-RPC error, using the only exception class that version 1 does not turn into a tool result."""
        error = exceptions.UrlElicitationRequiredError([], message)
        error.error = types.ErrorData(code=types.INTERNAL_ERROR, message=message)
        return error

    def get_meta_and_handle(context: Any) -> tuple[Mapping[str, Any] | None, object]:
        return dict(context.meta or ()), vars(context).setdefault("_epochfence", _RequestHandle())

    def get_subject(token: AccessToken) -> str | None:
        """Return the authenticated user's id. FastMCP 3 provides it only in the claims."""
        return token.subject or (token.claims or {}).get("sub")
