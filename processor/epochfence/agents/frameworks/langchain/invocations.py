"""Identify the outermost `invoke` around a graph, such as that of a `RunnableParallel` with two agents.

LangChain tells a runnable only its parent's id, but hands the callback handlers down from the root. So each root gets a
handler that ignores all events, and whose identity is that of the invocation.
"""

from contextvars import ContextVar

from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.callbacks import BaseCallbackHandler
    from langchain_core.runnables import RunnableConfig
    from langchain_core.tracers.context import register_configure_hook


class Invocation(BaseCallbackHandler):
    run_inline = True
    ignore_agent = ignore_chain = ignore_chat_model = ignore_custom_event = True
    ignore_llm = ignore_retriever = ignore_retry = True

    def __deepcopy__(self, memo: object) -> "Invocation":
        return self  # a copied config belongs to the same invocation


class _NoInvocation(Invocation):
    """LangChain skips a hook whose value is None, and creates a new handler for any other false value."""

    def __bool__(self) -> bool:
        return False


_NO_INVOCATION = _NoInvocation()
_HOOK: ContextVar[Invocation | None] = ContextVar("epochfence_invocation", default=_NO_INVOCATION)
register_configure_hook(_HOOK, inheritable=True, handle_class=Invocation)


def find_invocation(config: RunnableConfig) -> Invocation | None:
    handlers = getattr(config.get("callbacks"), "handlers", ())
    return next((handler for handler in handlers if type(handler) is Invocation), None)
