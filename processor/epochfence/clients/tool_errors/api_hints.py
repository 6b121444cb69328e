"""Explain an exception that a user's callback caused by misusing epochfence's own API.

The program's log omits exception messages, which may quote a tool's arguments. These hints contain only names.
"""

import re
import traceback

from epochfence.errors import UsageError
from epochfence.system.usage_hints import suggest_name

_CONTEXT_FUNCTIONS = ("this_call", "carry", "_find_fence")  # their messages quote no values
_NOT_A_DICT = re.compile(r"'(Undo|ToolRun|CompensationRun)' object is not subscriptable")


def suggest_fix(error: BaseException) -> str | None:
    """Return the cause and the fix, or None if the error is not a known misuse."""
    if type(error) is AttributeError and error.name and str(type(error.obj).__module__).startswith("epochfence."):
        if issubclass(type(error.obj), dict):
            return f"the arguments are a dict: write args[{error.name!r}], with the name of a parameter of the tool"
        names = [name for name in dir(error.obj) if not name.startswith("_")]
        return f"{type(error.obj).__name__} has no attribute {error.name!r}. {suggest_name(error.name, names)}"
    message = error.args[0] if type(error) is TypeError and error.args else None
    if isinstance(message, str) and (match := _NOT_A_DICT.fullmatch(message)):
        return f"{match[1]} is not a dict: read {'undo.args[NAME]' if match[1] == 'Undo' else 'run.arguments'}"
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or not str(frames[-1].f_globals.get("__name__")).startswith("epochfence.agents."):
        return None
    function = frames[-1].f_code.co_name
    if type(error) is KeyError and function in ("__getitem__", "__missing__"):
        return "the call has no such argument: in args[NAME], use a parameter of the tool that is not unlogged"
    return str(error) if type(error) is UsageError and function in _CONTEXT_FUNCTIONS else None
