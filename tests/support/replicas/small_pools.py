"""Small pools for tests in virtual time, where a coroutine stands for a tool in a thread."""

import asyncio
from collections import defaultdict
from contextlib import contextmanager, nullcontext
from unittest import mock

from epochfence.agents import fenced_call, runtime_tools, tool_invocation
from epochfence.calls.request import Services
from epochfence.calls.undoing import compensation
from epochfence.calls.undoing.undo_slots import UndoSlots
from epochfence.system import threads


@contextmanager
def small_pools(size):
    """Each tool has `size` slots for its attempts and for its undos. None changes nothing."""
    if size is None:
        yield
        return
    with (
        mock.patch.object(threads, "MAX_THREADS_PER_TOOL", size),
        mock.patch.object(compensation, "_MAX_CONCURRENT_UNDOS_PER_TOOL", size),
        mock.patch.object(fenced_call, "needs_thread", return_value=True),
        mock.patch.object(tool_invocation, "needs_thread", return_value=True),
    ):
        yield


def _queued(real, queue_of):
    locks = defaultdict(asyncio.Lock)

    async def queued(*args):
        async with locks[asyncio.get_running_loop(), queue_of(*args)]:
            return await real(*args)

    return queued


@contextmanager
def _undo_waits_last():
    queued = _queued(runtime_tools.call_function, lambda function, _: function)
    with (
        mock.patch.object(UndoSlots, "acquire", return_value=nullcontext()),
        mock.patch.object(runtime_tools, "call_function", queued),
    ):
        yield


@contextmanager
def _tool_waits_last():
    queued = _queued(tool_invocation.ToolInvocation.run_attempt, lambda invocation, *_: id(invocation.tool))
    with (
        mock.patch.object(Services, "request_slot", return_value=None),
        mock.patch.object(tool_invocation.ToolInvocation, "run_attempt", queued),
        mock.patch.object(tool_invocation, "_require_not_aborted"),
    ):
        yield


CHECKS_BEFORE_WAITING = {"undo": _undo_waits_last, "tool": _tool_waits_last}
"""Mutants in which the queue lies between the last check and the function."""
