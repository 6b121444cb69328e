"""Explain an exception that a user's callback caused by misusing epochfence's own API.

The program's log omits exception messages, which may quote a tool's arguments. These hints contain only names.
"""

import linecache
import re
import traceback
from dataclasses import FrozenInstanceError
from types import FrameType

from epochfence.clients.tool_errors.table import get_mro_names
from epochfence.errors import UsageError
from epochfence.system.usage_hints import suggest_name

_VALUE_FREE_FUNCTIONS = ("this_call", "carry", "_find_fence", "reject_finding")  # their messages quote no values
_NOT_A_DICT = re.compile(r"'(Undo|ToolRun|CompensationRun)' object is not subscriptable")
_CALLBACK_ARGUMENTS = ("Undo", "ToolRun", "RunningCall", "CompensationRun")
_LINE_ERRORS = (TypeError, AttributeError, FrozenInstanceError)

# A class, attributes that users expect it to have, and the fix. The closest spelling would mislead for these.
_ATTRIBUTE_HINTS = (
    ("RunningCall", ("before", "result", "labels"), "only the undo gets this value, as undo.{name}"),
    ("RunningCall", ("args", "kwargs", "params"), "use the tool's own parameters"),
    ("RunningCall", ("cancel", "abort", "fail", "rollback", "undo"), "to give up the call, raise an exception"),
    ("Undo", ("idempotency_key",), "write undo.key, or undo.uuid if the tool sent this_call().uuid"),
    ("Undo", ("error", "exception"), "an undo does not get the tool's exception. Find the effect by undo.uuid"),
)
_SQLITE_HINT = (
    "if the connection was opened in another thread: a sync tool or undo runs in a worker thread, so call "
    "sqlite3.connect() inside it"
)

# A pattern for Python's message, a pattern for the failing line, and the fix.
_LINE_HINTS = (
    ("'function' object", r"\bthis_call[.\[]", "this_call is a function: write this_call().uuid"),
    ("RunningCall(' object)? is not", "", "the call is an object: read an attribute, such as this_call().uuid"),
    ("RunningCall.*(context manager|await)", "", "write call = this_call(), without `with` or `await`"),
    (
        r"^super\(type, obj\)|^cannot assign to field",  # CPython raises the first for a frozen dataclass with slots
        "",
        "the call is read-only: return the value from the tool, or store it under the call's .uuid",
    ),
    ("'str' object has no", r"\.uuid\.", "the call's .uuid is a str: use it as it is, or convert it with uuid.UUID()"),
    (r"heartbeat\(\) (takes|got)", "", "heartbeat() takes no arguments: set timeout= and max_timeout= on the tool"),
    ("NoneType.*await", r"\.heartbeat\(", "heartbeat() is not async: remove the await"),
    (
        "object is not callable",
        r"\.(uuid|key|idempotency_key|call_id|token|args|result|before)\(",
        "the call's fields are not methods: remove the parentheses, as in .uuid",
    ),
    (
        r"\bbytes?\b",
        r"\.(arguments|evidence)\b",
        "the call's .arguments and .evidence are bytes: decode them, as in json.loads(run.arguments)[NAME]",
    ),
    (
        "NoneType",
        r"\.result\b(?!\()",
        "undo.result is None if the tool timed out, raised or returned nothing: find the effect by undo.uuid instead",
    ),
    ("'dict' object has no", r"\.result\.", "undo.result holds JSON values, not objects: write undo.result[NAME]"),
    (
        "NoneType",
        r"\.before\b",
        "undo.before is None: give @fenced resource=, and a before= that returns the old state",
    ),
)


def suggest_fix(error: BaseException) -> str | None:
    if type(error) is AttributeError and error.name and str(type(error.obj).__module__).startswith("epochfence."):
        return _suggest_attribute(error.obj, error.name)
    if "sqlite3.ProgrammingError" in get_mro_names(error) and "same thread" in str(error):
        return _SQLITE_HINT
    message = error.args[0] if type(error) is TypeError and error.args else None
    if isinstance(message, str) and (match := _NOT_A_DICT.fullmatch(message)):
        return f"{match[1]} is not a dict: read {'undo.args[NAME]' if match[1] == 'Undo' else 'run.arguments'}"
    if error.__traceback__ is None:
        return None
    frame, line_number = list(traceback.walk_tb(error.__traceback__))[-1]
    if not str(frame.f_globals.get("__name__")).startswith("epochfence.agents."):
        return _match_failing_line(error, frame, line_number) if type(error) in _LINE_ERRORS else None
    function = frame.f_code.co_name
    if type(error) is KeyError and function in ("__getitem__", "__missing__"):
        return (
            "the call has no such argument: in args[NAME], use a parameter of the tool, except self and unlogged ones"
        )
    return str(error) if type(error) is UsageError and function in _VALUE_FREE_FUNCTIONS else None


def _suggest_attribute(owner: object, name: str) -> str:
    if issubclass(type(owner), dict):
        if name in ("args", "arguments"):
            return "this is already the dict of the tool's arguments: write args[NAME]"
        return f"the arguments are a dict: write args[{name!r}], with the name of a parameter of the tool"
    owner_class = type(owner).__name__
    if owner_class == "Undo" and name in getattr(owner, "args", ()):
        return f"Undo has no attribute {name!r}: write undo.args[{name!r}]"
    for class_name, attributes, fix in _ATTRIBUTE_HINTS:
        if owner_class == class_name and name in attributes:
            return f"{class_name} has no attribute {name!r}: {fix.format(name=name)}"
    public_names = [other for other in dir(owner) if not other.startswith("_")]
    return f"{owner_class} has no attribute {name!r}. {suggest_name(name, public_names)}"


def _match_failing_line(error: BaseException, frame: FrameType, line_number: int) -> str | None:
    """Recognize a misused field of a call. Its value has a builtin type, so only the source shows its origin."""
    call_names = [name for name, value in list(frame.f_locals.items()) if type(value).__name__ in _CALLBACK_ARGUMENTS]
    message = error.args[0] if error.args else None
    if not isinstance(message, str) or not (call_names or "this_call" in frame.f_code.co_names):
        return None
    line = linecache.getline(frame.f_code.co_filename, line_number)
    receivers = "|".join([*map(re.escape, call_names), r"this_call(?:\(\))?"])
    uses = " ".join(re.findall(rf"\b(?:{receivers})(?:\.run)?[.\[]\w*[.(]?", line))  # other objects have a .result too
    for message_pattern, line_pattern, fix in _LINE_HINTS:
        if re.search(message_pattern, message) and re.search(line_pattern, uses):
            return f"likely cause: {fix}"
    return None
