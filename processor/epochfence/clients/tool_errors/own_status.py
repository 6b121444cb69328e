"""Whether the status on an author's own exception can be a backend's.

A hand-written client copies it from a response: `ApiError(response.status_code)`. A web application writes the status
for its own client into the class: `status_code = 400`. A mistake for the second kind only leaves a call in doubt.
"""

import dis
from collections.abc import Iterator
from http import HTTPStatus
from types import FunctionType

from epochfence.clients.tool_errors.responses import status_in, values_at

_FIELDS = ("status_code", "status", "http_status")


def may_come_from_backend(error: BaseException, status: int) -> bool:
    """Whether the error holds a response with this status, or has it in a field and not as a constant of its class."""
    if status in map(status_in, values_at(error, "response resp")):
        return True
    return status in values_at(error, " ".join(_FIELDS)) and not _is_constant(type(error), HTTPStatus(status))


def _is_constant(error_class: type, status: HTTPStatus) -> bool:
    """A constant is a number, or a name such as `HTTPStatus.BAD_REQUEST` or `HTTP_400_BAD_REQUEST`."""
    for constant in _list_constants(error_class):
        if isinstance(constant, int) and constant == status:
            return True
        if isinstance(constant, str) and (constant == status.name or constant.startswith(f"HTTP_{status.value}_")):
            return True
    return False


def _list_constants(error_class: type) -> Iterator[object]:
    """The class's attributes, and the defaults and literals of its constructors and status properties."""
    for base in error_class.__mro__:
        for name, member in vars(base).items():
            function = member.fget if isinstance(member, property) else member
            if not isinstance(function, FunctionType):
                yield member
            elif name in ("__init__", *_FIELDS):
                yield from function.__defaults__ or ()
                yield from (function.__kwdefaults__ or {}).values()
                yield from _list_literals(function)


def _list_literals(function: FunctionType) -> list[object]:
    """A function that compares, as in `400 <= status < 500`, examines a status that it was given."""
    instructions = list(dis.get_instructions(function))
    if any(instruction.opname == "COMPARE_OP" for instruction in instructions):
        return []
    return [each.argval for each in instructions if each.opname.startswith(("LOAD_", "RETURN_CONST"))]
