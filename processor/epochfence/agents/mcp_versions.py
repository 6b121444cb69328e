"""The differences between the versions 1 and 2 of the package `mcp`, and between FastMCP 3 and 4, which build on them.

Packages such as langchain-mcp-adapters need version 1, and a program can have only one version.
"""

import re
from collections.abc import Mapping
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

from epochfence.errors import extra, install_command

with extra("mcp"):
    from mcp import types
    from mcp.server.auth.provider import AccessToken
    from mcp.shared import exceptions


def require(package: str, installed: str, *, lowest: tuple[int, int]) -> None:
    """Raise ImportError if a package is older than the fence needs. The package's extra has the same name."""
    if tuple(map(int, re.findall(r"\d+", installed))) < lowest:
        problem = f"{package} {installed} is too old for the fence"
        raise ImportError(f"{problem}: this needs the extra `{package}`: {install_command(package)}", name=package)


_INSTALLED = version("mcp")
IS_VERSION_1 = _INSTALLED.startswith("1.")


def is_error(result: object) -> bool:
    """Whether a tool's result reports a failure."""
    if IS_VERSION_1 and isinstance(result, types.CallToolResult):
        return bool(vars(result)["isError"])
    return bool(getattr(result, "is_error", False))


if TYPE_CHECKING or not IS_VERSION_1:
    require("mcp", _INSTALLED, lowest=(2, 4))

    from mcp.server.context import CallNext as CallNext
    from mcp.server.context import HandlerResult as HandlerResult
    from mcp.server.context import ServerRequestContext as ServerRequestContext
    from mcp.server.extension import Extension as Extension
    from mcp_types import InputRequiredResult as InputRequiredResult

    def protocol_error(message: str) -> Exception:
        """An error that reaches the client as an error of the protocol, and not as the answer of a tool."""
        return exceptions.MCPError(types.INTERNAL_ERROR, message)

    def sender_of(context: Any) -> tuple[Mapping[str, Any] | None, object]:
        """The `_meta` of a request, and an object that only this request has."""
        return context.meta, context.session

    def subject_of(user: AccessToken) -> str | None:
        """The id of a signed-in user."""
        return user.subject

else:
    require("mcp", _INSTALLED, lowest=(1, 30))

    from mcp.shared.context import RequestContext

    ServerRequestContext = RequestContext
    CallNext = HandlerResult = Any
    Extension = object

    class InputRequiredResult:
        """No tool returns this: in version 1 a tool waits for the answer to its question."""

    class _OneRequest:
        """In version 1 all requests of a client have the same session, and a context has no hash."""

    def protocol_error(message: str) -> Exception:
        """Version 1 turns each other class into the answer of a tool. It sends this one with the code that it has."""
        error = exceptions.UrlElicitationRequiredError([], message)
        error.error = types.ErrorData(code=types.INTERNAL_ERROR, message=message)
        return error

    def sender_of(context: Any) -> tuple[Mapping[str, Any] | None, object]:
        """The `_meta` of a request, and an object that only this request has."""
        return dict(context.meta or ()), vars(context).setdefault("_epochfence", _OneRequest())

    def subject_of(user: AccessToken) -> str | None:
        """The id of a signed-in user. FastMCP 3 has it only among the claims."""
        return user.subject or (user.claims or {}).get("sub")
