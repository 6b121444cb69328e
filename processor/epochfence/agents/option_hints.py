"""A correct example for each option of `@fenced`, and the contract of each callback, for use in error messages."""

from epochfence.agents.tool_options import FencedTool
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.tool_errors.api_hints import suggest_fix

OPTION_EXAMPLES = {
    "undo": "lambda undo: cancel(undo.uuid)",
    "timeout": "30",
    "key": '"PARAMETER"',
    "no_effect": "is_refusal",
    "idempotent": "True",
    "settle": "10",
    "resource": 'lambda args: args["PARAMETER"]',
    "before": 'lambda args: read(args["PARAMETER"])',
    "lookup": "lambda undo: find(undo.uuid)",
    "max_timeout": "300",
    "refused": 'lambda result: result == "Error: sold out"',
    "failed": "is_error_result",
    "allow_resend": "True",
    "labels": 'lambda args: {"NAME": args["PARAMETER"]}',
    "unlogged": '["PARAMETER"]',
    "name": '"NAME"',
    "was": '"OLD_NAME"',
    "in_doubt": '"finish"',
    "max_attempts": "3",
}
_CALLBACK_CONTRACTS = {
    "undo": (
        "gets an Undo, and must also succeed if it runs twice or the tool did nothing (undo.result may be None, and is "
        "otherwise already parsed from JSON)"
    ),
    "lookup": "gets an Undo, and returns the tool's result, or None if it finds no effect",
    "resource": "gets one dict of the tool's arguments, and returns a name or a list of names",
    "before": "gets one dict of the tool's arguments, and returns the old state as a value with a JSON form",
    "labels": "gets one dict of the tool's arguments, and returns a dict of strings",
    "refused": "gets every result, and must return False for a success (use no_effect= for exceptions)",
}
_PROGRAMMING_ERRORS = (TypeError, AttributeError, KeyError, IndexError)


def format_example(option: str) -> str:
    return f"Write {option}={OPTION_EXAMPLES[option]}"


def warn_of_failed_callback(tool: FencedTool, option: str, error: BaseException) -> None:
    """Log the fix for a known mistake. For any other bug, state the contract instead of guessing a cause."""
    fix = suggest_fix(error)
    may_misread_input = type(error) in _PROGRAMMING_ERRORS and not _reads_arguments_by_name(tool, option)
    if fix is None and (may_misread_input or isinstance(error, NoBodyError)):
        fix = f"{option}= {_CALLBACK_CONTRACTS[option]}. Example: {option}={OPTION_EXAMPLES[option]}"
        code = getattr(getattr(tool, option), "__code__", None)
        if type(error) is KeyError and tool.labels is None and code is not None and "labels" in code.co_names:
            fix += ". undo.labels is empty if @fenced has no labels=: add it, or read undo.args"
    if fix is not None:
        tool.warn_once(f"its {option}= failed", error=type(error).__name__, what_to_do=fix)


def _reads_arguments_by_name(tool: FencedTool, option: str) -> bool:
    """Whether a callback that gets the dict of arguments quotes one of its keys, as in `args["seat"]`."""
    code = getattr(getattr(tool, option), "__code__", None)
    if code is None or option not in ("resource", "before", "labels"):
        return False
    return any(name in code.co_consts for name in tool.signature.parameters)
