"""Inspect LangChain's model requests and replies for `FenceMiddleware`, and build the model node's state update.

Before a request, the middleware repairs the message history, for example by inserting a tool result lost in a crash.
The update stores those edits, the reply, and a *bookmark*: the position in the log of tool calls that they reflect.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from epochfence.agents.history.langchain_bookmarks import with_bookmark
from epochfence.agents.history.langchain_messages import get_messages
from epochfence.agents.history.langchain_repair import HistoryRepair
from epochfence.agents.history.langgraph_streams import hide_from_updates
from epochfence.agents.restoring import BOOKMARK
from epochfence.errors import extra

with extra("langchain"):
    from langchain.agents.middleware import ExtendedModelResponse, ModelRequest, ModelResponse
    from langchain_core.messages import AIMessage
    from langchain_core.runnables import Runnable, RunnableConfig, RunnableLambda
    from langgraph.config import get_config
    from langgraph.types import Command


def index_tools(request: ModelRequest[Any]) -> dict[str, Any]:
    return {tool.name: tool for tool in request.tools if not isinstance(tool, dict)}


def find_return_direct_tools(tools: Mapping[str, Any]) -> set[str]:
    """Return the tools whose result ends the graph run."""
    return {name for name, tool in tools.items() if getattr(tool, "return_direct", False)}


def find_bound_tools(model: object) -> dict[str, Any] | None:
    """Return the tools from `bind_tools` by name, in any provider's format, or None if they are not exposed."""
    declarations = list(getattr(model, "kwargs", {}).get("tools") or ())
    tools = {}
    while declarations:
        declaration = declarations.pop()
        if not isinstance(declaration, Mapping):
            return None
        if "name" in declaration:
            tools[declaration["name"]] = declaration
        declarations += declaration.get("function_declarations") or ()
        declarations += [declaration[key] for key in ("function", "toolSpec") if key in declaration]
    return tools or None


def find_final_text(reply: list[Any]) -> str | None:
    """Return the text of a final reply ("" for a structured response), or None if the reply calls a tool."""
    # Only the last message counts, because a structured response is a tool call followed by its result.
    last_message = reply[-1] if reply else None
    if getattr(last_message, "tool_calls", ()):
        return None
    return str(last_message.text) if isinstance(last_message, AIMessage) else ""


def is_bad_request(error: Exception) -> bool:
    sources = (error, error.__cause__, getattr(error, "response", None))
    return any(getattr(source, name, None) == 400 for source in sources for name in ("status_code", "code"))


def build_agent_response(response: ModelResponse[Any], repair: HistoryRepair, state: Any) -> ExtendedModelResponse[Any]:
    """Build the state update of an agent from `create_agent`."""
    bookmark = repair.new_bookmark
    history_edits = repair.commit()
    # Inserting a message rewrites the whole history, which `stream_mode="updates"` would send to the client again.
    hide_from_updates(history_edits, get_messages(state), get_config())
    result = [*history_edits, *(with_bookmark(message, bookmark) for message in response.result)]
    return ExtendedModelResponse(replace(response, result=result), Command(update={BOOKMARK: bookmark}))


def build_node_update(reply: Any, repair: HistoryRepair) -> dict[str, Any]:
    """Build the state update of a custom graph: the history edits, and then the reply."""
    return {"messages": [*repair.commit(), with_bookmark(reply, repair.new_bookmark)]}


class ModelNode(RunnableLambda[Any, dict[str, Any]]):
    """The model node of a custom graph. Keeps the history edits in its update from being streamed to the client.

    That needs the task's original config, and a RunnableLambda gives its function only a copy.
    """

    # Runnable's defaults make streaming go through `invoke` and `ainvoke` too.
    transform = Runnable.transform
    atransform = Runnable.atransform
    stream = Runnable.stream
    astream = Runnable.astream

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> dict[str, Any]:
        update: dict[str, Any] = super().invoke(input, config, **kwargs)
        hide_from_updates(update["messages"][:-1], get_messages(input), config or {})
        return update

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> dict[str, Any]:
        update: dict[str, Any] = await super().ainvoke(input, config, **kwargs)
        hide_from_updates(update["messages"][:-1], get_messages(input), config or {})
        return update
