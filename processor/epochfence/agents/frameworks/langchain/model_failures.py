"""Notice that a sub-agent's model has failed, even if inner middleware replies in its place.

By default, ModelRetryMiddleware turns the last error into an ordinary message. Only LangChain's callbacks still see it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from epochfence.agents.scope.accessors import current_model_call, record_sub_agent_failure
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.callbacks import BaseCallbackHandler
    from langchain_core.tracers.context import register_configure_hook


class _LastAttempt(BaseCallbackHandler):
    run_inline = True
    has_failed = False

    def on_llm_end(self, *args: Any, **kwargs: Any) -> None:
        self.has_failed = False

    def on_llm_error(self, *args: Any, **kwargs: Any) -> None:
        self.has_failed = True


_LAST_ATTEMPT = ContextVar[_LastAttempt | None]("epochfence_last_attempt", default=None)
register_configure_hook(_LAST_ATTEMPT, inheritable=True)


@contextmanager
def watch_model_request() -> Iterator[None]:
    """In a sub-agent, record a failure if the block returns although its last call of a model has raised."""
    if current_model_call() is None:
        yield
        return
    last_attempt = _LastAttempt()
    token = _LAST_ATTEMPT.set(last_attempt)
    try:
        yield
    finally:
        _LAST_ATTEMPT.reset(token)
    if last_attempt.has_failed:
        record_sub_agent_failure()
