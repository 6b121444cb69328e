"""Convert a `FencedTool` to the call runtime's `Tool`.

The runtime describes a call as an `Effect`, which holds bytes. The wrappers here deserialize it for the user's `undo`
(which reverses the call) and `lookup` (which searches the backend for its result), and validate what they return.
"""

import inspect
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from epochfence.agents.option_hints import warn_of_failed_callback
from epochfence.agents.scope.call_sites import IS_IN_UNDO
from epochfence.agents.tool_options import FencedTool, Undo
from epochfence.agents.undo_signature import warn_if_never_called
from epochfence.agents.values.answers import TOO_LARGE_PAYLOAD, serialize_lookup_result
from epochfence.agents.values.arguments import fingerprint_target
from epochfence.agents.values.stored_arguments import UNLOGGED_KEY, StoredArguments
from epochfence.agents.values.undo_arguments import UndoArguments
from epochfence.calls import Effect, Tool
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.function_runner import NoEffect, call_function, use_owner_threads
from epochfence.clients.lazy_results import require_has_run, to_sync_bool
from epochfence.clients.tool_errors.api_hints import suggest_fix
from epochfence.clients.tool_errors.messages import withhold_message
from epochfence.errors import UsageError


def to_runtime_tool(tool: FencedTool, agent_prefix: str) -> Tool:
    async def undo(effect: Effect) -> None:
        assert tool.undo is not None
        # No reset is needed, because each attempt runs in its own task.
        IS_IN_UNDO.set(True)
        result = await _run_callback(tool.undo, tool, effect)
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise UsageError("the undo has returned a generator, so nothing has run")
        require_has_run(tool.undo, result)
        warn_if_never_called(tool, result)

    async def lookup(effect: Effect) -> bytes | None:
        assert tool.lookup is not None
        with use_owner_threads(owner=lookup, pre_start_check=effect.check_last):
            result = await _run_callback(tool.lookup, tool, effect)
        if result is None:
            return None
        tool.require_answer(result)  # raises for a value that may mean "not found"
        try:
            stored, payload = serialize_lookup_result(tool.forms["return"], result)
        except NoBodyError:
            tool.reject_finding(f"a {type(result).__name__} without a JSON form")  # raises UsageError
        if tool.refused is not None and to_sync_bool(tool.refused(result)):  # the user's test for a definite failure
            raise NoEffect(stored | {"refused": True})
        return payload

    return Tool(
        agent_prefix + tool.name,
        undo=None if tool.undo is None else undo,
        timeout_ms=tool.timeout_ms,
        settle_ms=tool.settle_ms,
        max_timeout_ms=tool.max_timeout_ms,
        lookup=None if tool.lookup is None else lookup,
        idempotent=tool.idempotent,
        target=partial(fingerprint_target, tool),
        in_doubt=tool.in_doubt,
        answer_if_too_large=TOO_LARGE_PAYLOAD,
        max_attempts=tool.max_attempts,
        settles_after_answer=tool.has_settle and tool.settle_ms > 0,
        trusts_own_status=tool.declared_errors.has_is_refusal,
    )


def build_runtime_tools(tool: FencedTool, agent_prefix: str) -> list[Tool]:
    """Return the runtime's `Tool`, followed by a copy per former name to undo the calls logged under that name."""
    current = to_runtime_tool(tool, agent_prefix)
    return [
        current,
        *(replace(current, name=agent_prefix + name, target_scope=current.name) for name in tool.was),
    ]


async def _run_callback(function: Callable[[Undo], Any], tool: FencedTool, effect: Effect) -> Any:
    """Run an undo or lookup. If it read an unrecoverable argument, escalate even if it caught that error."""
    undo = tool.undo_of(effect)  # the callback's argument
    assert isinstance(undo.args, UndoArguments)
    try:
        result = await call_function(function, undo)
    except Exception as error:
        if tool.has_unlogged or UNLOGGED_KEY in StoredArguments.parse(effect.arguments).digests:
            # The backend's error message may echo an argument that is kept out of the log.
            withhold_message(error)
        if undo.args.escalation is None:
            if suggest_fix(error) is None:  # the runtime logs a known fix itself
                warn_of_failed_callback(tool, "undo" if function is tool.undo else "lookup", error)
            raise
    if undo.args.escalation is not None:
        raise undo.args.escalation
    return result
