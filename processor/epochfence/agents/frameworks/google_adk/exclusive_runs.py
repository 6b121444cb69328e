"""Support `exclusive=True` in Google ADK: an agent run raises SupersededError once a newer one starts in its session.

The state for that check, an `ExclusiveRun`, is attached to ADK's invocation context, where every hook can find it.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from epochfence.calls.exclusive_runs import ExclusiveRun, SupersededError
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context

_EXCLUSIVE_RUN_KEY = "epochfence_run"
"""Key in the private metadata shared by all copies of an invocation context."""
_HOOKS_RAISING_SUPERSEDED = ("run_before_agent_callback", "run_before_model_callback", "run_after_run_callback")


def start_exclusive_run(invocation_context: Any) -> None:
    invocation_context._private_metadata[_EXCLUSIVE_RUN_KEY] = ExclusiveRun()
    # ADK wraps a plugin's exceptions in RuntimeError, but applications need to catch SupersededError itself.
    manager = invocation_context.plugin_manager
    for name in _HOOKS_RAISING_SUPERSEDED:
        hook = getattr(manager, name)
        is_patched = getattr(hook, "func", None) is _unwrap_superseded
        if not is_patched:
            setattr(manager, name, partial(_unwrap_superseded, hook))


def find_exclusive_run(context: Any) -> ExclusiveRun | None:
    """Accepts a callback context or an invocation context."""
    invocation = context.get_invocation_context() if isinstance(context, Context) else context
    run: ExclusiveRun | None = getattr(invocation, "_private_metadata", {}).get(_EXCLUSIVE_RUN_KEY)
    return run


async def _unwrap_superseded(hook: Callable[..., Awaitable[Any]], **arguments: Any) -> Any:
    try:
        return await hook(**arguments)
    except RuntimeError as error:
        if isinstance(error.__cause__, SupersededError):
            raise error.__cause__ from None
        raise
