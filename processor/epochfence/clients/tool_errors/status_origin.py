"""Guesses whether the HTTP status on a user-defined exception came from a backend.

A hand-written client copies the status from a response: `ApiError(response.status_code)`. A web application hard-codes
the status for its own caller: `status_code = 400`. Only the first shows that the backend refused the request. A false
negative is safe, because the call is then assumed to have possibly had an effect.
"""

import dis
from collections.abc import Iterator
from http import HTTPStatus
from types import FunctionType

from epochfence.clients.tool_errors.responses import find_status, iter_attributes

_STATUS_FIELDS = ("status_code", "status", "http_status")


def may_come_from_backend(error: BaseException, status: int) -> bool:
    """Return whether the status is in an attached response, or in a field that the class does not hard-code."""
    if status in map(find_status, iter_attributes(error, "response resp")):
        return True
    is_in_field = status in iter_attributes(error, " ".join(_STATUS_FIELDS))
    return is_in_field and not _is_hard_coded(type(error), HTTPStatus(status))


def _is_hard_coded(error_class: type, status: HTTPStatus) -> bool:
    """Look for the status as a number, or as a name like `HTTPStatus.BAD_REQUEST` or `HTTP_400_BAD_REQUEST`."""
    for constant in _iter_constants(error_class):
        if isinstance(constant, int) and constant == status:
            return True
        if isinstance(constant, str) and (constant == status.name or constant.startswith(f"HTTP_{status.value}_")):
            return True
    return False


def _iter_constants(error_class: type) -> Iterator[object]:
    """Yield the class attributes, and the defaults and literals of constructors and status properties."""
    for base in error_class.__mro__:
        for name, member in vars(base).items():
            function = member.fget if isinstance(member, property) else member
            if not isinstance(function, FunctionType):
                yield member
            elif name in ("__init__", *_STATUS_FIELDS):
                yield from function.__defaults__ or ()
                yield from (function.__kwdefaults__ or {}).values()
                yield from _list_literals(function)


def _list_literals(function: FunctionType) -> list[object]:
    instructions = list(dis.get_instructions(function))
    # A comparison, as in `400 <= status < 500`, suggests that the status is an input and not hard-coded.
    if any(op.opname == "COMPARE_OP" for op in instructions):
        return []
    return [op.argval for op in instructions if op.opname.startswith(("LOAD_", "RETURN_CONST"))]
