"""Call a sync decorator that wraps an `async def`, from an event loop other than the fence's.

Such a wrapper either runs the coroutine to completion or returns it, and the only way to find out is to call it. The
caller therefore blocks until the wrapper returns. A returned coroutine then runs on the caller's loop, because the
tool's clients may be bound to that loop.
"""

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, wait
from contextlib import suppress
from typing import Any

from epochfence.agents.fenced_call import FencedCall
from epochfence.agents.history.model_messages import NotDone
from epochfence.calls.request import CallResult
from epochfence.calls.run_state import ExecutionContext
from epochfence.clients.function_runner import LoopBoundFunction


def call_wrapper(
    call: FencedCall, body: Callable[[ExecutionContext], Any], caller_loop: asyncio.AbstractEventLoop
) -> Any:
    """Return the tool's result, or a coroutine for it if the wrapper returned an awaitable. Raises NotDone."""
    coroutine_returned = Future[None]()

    def detect_coroutine(running_call: ExecutionContext) -> Any:
        result = body(running_call)
        if not inspect.isawaitable(result):
            return result
        call.tool.returns_awaitable = True
        with suppress(InvalidStateError):  # on a retry, the future is already resolved
            coroutine_returned.set_result(None)
        return LoopBoundFunction(lambda _: result, caller_loop)(None)

    call_future = call.submit(detect_coroutine)
    futures: list[Future[Any]] = [call_future, coroutine_returned]
    wait(futures, return_when=FIRST_COMPLETED)
    if coroutine_returned.done():
        return _await_result(call, call_future)
    return call.converter.get_sync_result(call_future.result())


async def _await_result(call: FencedCall, call_future: "Future[CallResult]") -> Any:
    try:
        return call.converter.get_result(await asyncio.wrap_future(call_future))
    except NotDone as error:
        not_done = error
    raise call.converter.to_caller_error(not_done)
