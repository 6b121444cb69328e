"""Do for a `ToolLoop` what an agent framework would: find a tool, convert its arguments, and render its result."""

import inspect
import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from epochfence.agents.history.model_messages import build_no_effect_error
from epochfence.agents.history.provider_messages import parse_arguments
from epochfence.agents.values.answers import NOT_STORED, serialize_result
from epochfence.agents.values.codec import ValueCodec
from epochfence.agents.values.model_arguments import InvalidArgumentsError, validate_arguments
from epochfence.clients.function_runner import run_in_owner_thread
from epochfence.clients.misuse import require_attribute, warn_of_argument


class BoundTool(NamedTuple):
    function: Callable[..., Any]
    raw_arguments: Mapping[str, Any]  # as the model sent them
    arguments: Mapping[str, Any]  # converted to the function's annotated types

    @property
    def has_converted_arguments(self) -> bool:
        return any(self.arguments[key] is not self.raw_arguments[key] for key in self.raw_arguments)


def index_by_name(tools: list[Any]) -> dict[str, Callable[..., Any]]:
    for tool in tools:
        require_attribute(tool, "__name__", "tool", 'the functions themselves, as [book] or {"book": book}')
    return {tool.__name__: tool for tool in tools}


def bind_tool(
    tools: Mapping[str, Callable[..., Any]], name: str, arguments: str | Mapping[str, Any], *, validate: bool | None
) -> BoundTool:
    """Resolve a model's call. If its name or arguments are invalid, raise NotDone with a message for the model."""
    function = tools.get(name)
    if function is None:
        if callable(name) or (isinstance(arguments, str) and arguments in tools):
            warn_of_argument('the name of the tool comes first, as a str: write loop.call("book", arguments, …)')
        message = f"there is no such tool. The tools are: {', '.join(tools)}"
        raise build_no_effect_error(name, outcome=None, message=message)
    raw_arguments = arguments if isinstance(arguments, Mapping) else parse_arguments(arguments)
    if raw_arguments is None:
        raise build_no_effect_error(name, outcome=None, message="its arguments are not a JSON object")
    try:
        values = validate_arguments(function, raw_arguments, validate=validate)
    except InvalidArgumentsError as error:
        raise build_no_effect_error(name, outcome=None, message=str(error)) from None
    return BoundTool(function, raw_arguments, values)


async def run_tool(name: str, function: Callable[[], Any]) -> Any:
    result = function() if inspect.iscoroutinefunction(function) else await run_in_owner_thread(name, function)
    return await result if inspect.isawaitable(result) else result


def render_as_text(name: str, result: Any) -> str:
    """Render a result as the log stores it, so that restored results look the same and excluded fields stay out."""
    stored, _ = serialize_result(_UNTYPED_CODEC, result)
    if NOT_STORED in stored:  # its value is the reason
        return f"{name} was done. Its answer is left out: {stored[NOT_STORED]}."
    value = stored["returned"]
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, sort_keys=True)


_UNTYPED_CODEC = ValueCodec(render_as_text, "")  # no parameter is named "", so the codec finds no annotation
