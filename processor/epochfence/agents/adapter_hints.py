"""Explain a framework adapter that is missing, or that was given the wrong kind of argument."""

import inspect
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import CoroutineType, FunctionType, MethodType, NoneType
from typing import Any, NamedTuple, cast
from uuid import UUID

from epochfence.clients.misuse import accepts_arguments, is_mock, warn_of_argument
from epochfence.errors import UsageError
from epochfence.system.annotations import get_signature
from epochfence.system.usage_hints import suggest_name

TOOL_NODE_USAGE = "ToolNode(tools, wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call)"
_MODEL_NODE_USAGE = "guard.model_node(model.bind_tools(tools))"
MIDDLEWARE_USAGE = (
    "This adapter is for LangChain. "
    "With guard = FenceMiddleware(fence), write create_agent(model, tools, middleware=[guard]). "
    f"A StateGraph needs two nodes: {_MODEL_NODE_USAGE} and {TOOL_NODE_USAGE}."
)
LOOP_USAGE = (
    "A ToolLoop does not call the model, and needs no `with`. In your own loop, await loop.restore() before each "
    "request, loop.call(…) for each tool call, and loop.end_turn() at the end. Each has a _blocking version."
)
_ADAPTER_BY_MODULE = {
    "langgraph": "middleware=[FenceMiddleware(fence)] from epochfence.agents.langchain; in a StateGraph, pass both "
    f"its wrap_tool_call and its awrap_tool_call to ToolNode, as in {TOOL_NODE_USAGE}",
    "pydantic_ai": "capabilities=[FenceCapability(fence)] from epochfence.agents.pydantic_ai",
    "agents.run": "run_config=fenced_run(fence, CONVERSATION) from epochfence.agents.openai_agents",
    "google.adk": "plugins=[FencePlugin(fence)] from epochfence.agents.google_adk",
    "epochfence.agents.loop": "loop.call(name, arguments, …) of a ToolLoop from epochfence.agents.loop, "
    "in place of the direct call",
}
_SERVER_ADAPTER_BY_MODULE = {
    "fastmcp": "middleware=[FenceMiddleware(fence)] from epochfence.agents.fastmcp",
    "mcp.server": "extensions=[FencedTools(fence)] from epochfence.agents.mcp (with mcp 1, its add_to(server))",
}


def suggest_adapter() -> str:
    """Name the adapters of the imported frameworks. MCP comes last, because agent frameworks import it too."""
    for adapters in (_ADAPTER_BY_MODULE, _SERVER_ADAPTER_BY_MODULE):
        if usages := [usage for module, usage in adapters.items() if module in sys.modules]:
            return ", or ".join(usages)
    return "ToolLoop from epochfence.agents.loop, for a hand-written loop"


def explain_setup_error(error: BaseException) -> None:
    """Show where adapters belong, on an error that ends the block of a fence that was never used.

    A framework rejects a misplaced adapter before any of its hooks runs, so this is the only chance to explain it.
    """
    adapters = _ADAPTER_BY_MODULE | _SERVER_ADAPTER_BY_MODULE
    usages = [f"\n- {module}: {usage}" for module, usage in adapters.items() if module in sys.modules]
    if usages and _needs_setup_advice(error):
        error.add_note(
            "No tool call had reached the fence. If this error is about the fence or its adapter, check the keyword, "
            f"the list brackets and the import:{''.join(usages)}"
        )


def _needs_setup_advice(error: BaseException) -> bool:
    if hasattr(error, "__notes__"):
        return False
    if isinstance(error, BaseExceptionGroup):
        return any(map(_needs_setup_advice, error.exceptions))
    if isinstance(error, getattr(sys.modules.get("pydantic_core"), "ValidationError", ())):
        return any(_has_epochfence_object(detail["input"]) for detail in cast(Any, error).errors())
    if type(error).__module__ == "mcp.shared.exceptions":  # all that a client sees of its server's TypeError
        return "fastmcp.server" in sys.modules
    # `explain_arguments` replaces Python's TypeError `from None`, and adds no note.
    is_reworded = isinstance(error.__context__, TypeError) and error.__suppress_context__ and error.__cause__ is None
    return type(error) in (TypeError, AttributeError) and not is_reworded and _may_concern_adapter(error)


def _may_concern_adapter(error: BaseException) -> bool:
    """Whether an error came through a framework, or rejects a keyword, a number of arguments or one of our objects."""
    frameworks = ("langchain", "agents.", *_ADAPTER_BY_MODULE, *_SERVER_ADAPTER_BY_MODULE)
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__))
    is_from_framework = any(module.startswith(frameworks) for module in modules)
    return is_from_framework or bool(re.search("(keyword|positional) argument|Fence|ToolLoop|RunConfig", str(error)))


def _has_epochfence_object(value: object) -> bool:
    items = value if type(value) is list else [value]
    return any(str(type(item).__module__).startswith("epochfence.") for item in items)


def describe_adapter(module: str) -> str:
    """Say where the adapter for a framework's module belongs."""
    usage = (_ADAPTER_BY_MODULE | _SERVER_ADAPTER_BY_MODULE)[module]
    return (
        f"This adapter works only with {module}, as {usage}. Each framework has its own in epochfence.agents. "
        "To list or undo calls, use the fence itself."
    )


def require_single_tool(tool: object, function_name: str, example: str) -> None:
    if isinstance(tool, list | tuple | set):
        raise UsageError(f"{function_name} takes one tool, not a {type(tool).__name__}: write {example}")


def require_conversation(conversation: object, usage: str) -> None:
    if not isinstance(conversation, str):
        raise UsageError(
            f"conversation is {_describe_type(conversation)}: it must be a str, the id of the chat. Write {usage}"
        )
    if not conversation:
        raise UsageError("conversation is empty: pass a stable id, such as that of the chat or session")


def _describe_type(value: Any) -> str:
    if issubclass(type(value), type):
        return f"the class {value.__name__}"
    name = "async function" if _is_async_function(value) else type(value).__name__
    return "None" if value is None else f"{'an' if name[0] in 'aeioAEIO' else 'a'} {name}"


def _is_async_function(value: object) -> bool:
    return type(value) in (FunctionType, MethodType) and inspect.iscoroutinefunction(value)


def _lacks(value: object, *methods: str) -> bool:
    """Whether a value surely has none of the methods. Other packages' objects may be lazy proxies, so they pass."""
    package = str(type(value).__module__).partition(".")[0]
    return package in ("builtins", "epochfence") and not any(hasattr(value, method) for method in methods)


def _is_sync_callback(value: object, argument_count: int) -> bool:
    return callable(value) and accepts_arguments(value, argument_count) and not _is_async_function(value)


class _Input(NamedTuple):
    is_wrong: Callable[[Any], bool]
    expected: str


_INPUTS = {
    "fence": _Input(
        lambda fence: issubclass(type(fence), type) or _lacks(fence, "tool_of"),
        "the fence from `with Fence.start([tool]) as fence` or `async with Fence.open([tool]) as fence`",
    ),
    "model": _Input(
        lambda model: _lacks(model, "invoke", "ainvoke"),
        f'a chat model, as in graph.add_node("model", {_MODEL_NODE_USAGE})',
    ),
    "tools": _Input(
        lambda names: isinstance(names, list | tuple | set) and not all(isinstance(name, str) for name in names),
        "their names, as in tools=[tool.name for tool in tools]",
    ),
    "session": _Input(
        lambda session: session is not None and _lacks(session, "get_items"),
        'the same object as to Runner.run, such as SQLiteSession("trip-7")',
    ),
    "scope": _Input(
        lambda scope: scope is not None and not _is_sync_callback(scope, 1),
        'a sync function that returns the conversation id, as in scope=lambda context: "trip-7"',
    ),
    "render": _Input(
        lambda render: render is str or render is repr or not _is_sync_callback(render, 2),
        "a sync function of two arguments, as in render=lambda name, answer: str(answer)",
    ),
    "validate": _Input(lambda validate: not isinstance(validate, int | NoneType), "True, False or None"),
    "response_id": _Input(
        lambda response_id: not isinstance(response_id, str | int | UUID), "a str, as in response_id=response.id"
    ),
}


def warn_of_wrong_inputs(receiver: str, **values: object) -> None:
    """Check arguments that an adapter stores, which would otherwise fail only in the middle of a run, or be ignored."""
    for name, value in values.items():
        if not is_mock(value) and _INPUTS[name].is_wrong(value):
            warn_of_argument(f"{receiver} got {_describe_type(value)} as its {name}: pass {_INPUTS[name].expected}")


def warn_if_not_fence(adapter: str, fence: object) -> None:
    class_name = type(fence).__name__
    if "Fence.open()" in class_name:  # named by `explain_context`
        warn_of_argument(f"{adapter} got a fence that is not open yet: pass {_INPUTS['fence'].expected}")
    elif class_name == "RunContext":  # Pydantic AI treats a class as a factory
        warn_of_argument(f"the agent got the class {adapter}: write capabilities=[{adapter}(fence)]")
    else:
        warn_of_wrong_inputs(adapter, fence=fence)


@contextmanager
def explain_forwarded_options(
    options: Iterable[str], wrapper: Callable[..., Any], target: Callable[..., Any], neighbour: Callable[..., Any]
) -> Iterator[None]:
    """If the block fails, explain each option that `target` does not take. It may be meant for `neighbour`."""
    try:
        yield
    except TypeError as error:
        valid_names = [*get_signature(wrapper).parameters, *get_signature(target).parameters]
        valid_names.remove("options")  # the wrapper's `**options`
        for option in sorted(set(options).difference(valid_names)):
            if longer_names := [name for name in valid_names if name.startswith(f"{option}_")]:
                advice = f"Did you mean {longer_names[0]!r}?"
            elif option in get_signature(neighbour).parameters:
                advice = f"{option}= belongs to {neighbour.__qualname__}(…)."
            else:
                advice = suggest_name(option, valid_names)
            error.add_note(f"{wrapper.__name__} takes its own options and those of {target.__name__}. {advice}")
        raise


@contextmanager
def explain_history(history: object, item_types: tuple[type, ...], example: str) -> Iterator[None]:
    """If the block fails, report an item of the wrong type. `explain_arguments` checks only the container."""
    try:
        yield
    except (TypeError, AttributeError) as error:
        if isinstance(history, str | bytes):
            error.add_note(f"The history must be a list, not an id or JSON text: pass {example}.")
        elif isinstance(history, list) and (wrong := [item for item in history if not isinstance(item, item_types)]):
            error.add_note(f"The history contains {_describe_type(wrong[0])}: pass {example}.")
        raise


def warn_if_wrong_messages(messages: Iterable[object], api: str) -> None:
    """Warn of items that a ToolLoop would silently ignore."""
    for message in messages:
        if isinstance(message, FunctionType | MethodType):
            warn_of_argument("ToolLoop got tools as its messages: write ToolLoop(fence, conversation, messages, tools)")
        elif isinstance(message, str):
            warn_of_argument('ToolLoop got a str as a message: write {"role": "user", "content": TEXT}')
        elif isinstance(message, list):
            warn_of_argument("ToolLoop got a list as a message: add several with messages.extend(…), not append")
        elif isinstance(message, dict):
            content = message.get("content", message.get("output"))
            if isinstance(content, CoroutineType):
                warn_of_argument("a message contains a coroutine: write `await loop.call(…)`, or loop.call_blocking(…)")
            if (actual := _detect_result_api(message)) not in (None, api):
                warn_of_argument(f'ToolLoop has api="{api}", but a tool result has another format: pass api="{actual}"')


def _detect_result_api(message: dict[str, object]) -> str | None:
    if message.get("role") == "tool":
        return "chat.completions"
    if message.get("type") == "function_call_output":
        return "responses"
    blocks = content if isinstance(content := message.get("content"), list) else []
    has_result = any(isinstance(block, dict) and block.get("type") == "tool_result" for block in blocks)
    return "anthropic" if has_result else None


def warn_if_not_functions(tools: object) -> None:
    if not isinstance(tools, dict):
        return
    for name, tool in tools.items():
        if tool is not None and not callable(tool):
            warn_of_argument(
                f"ToolLoop got a {type(tool).__name__} as the tool {name!r:.60}: "
                'pass the functions themselves, as {"book": book}'
            )
