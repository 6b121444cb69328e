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
from epochfence.calls import Ended, RunningCall
from epochfence.clients.function_runner import OfLoop


def call_wrapper(call: FencedCall, body: Callable[[RunningCall], Any], loop: asyncio.AbstractEventLoop) -> Any:
    """Return the tool's result, or a coroutine for it if the wrapper returned an awaitable. Raises NotDone."""
    passed_on = Future[None]()

    def body_for_loop(running: RunningCall) -> Any:
        work = body(running)
        if not inspect.isawaitable(work):
            return work
        call.tool.returns_awaitable = True
        # On a retry, the future is already resolved.
        with suppress(InvalidStateError):
            passed_on.set_result(None)
        return OfLoop(lambda _: work, loop)(None)

    ending = call.start_in_fences_loop(body_for_loop)
    either: list[Future[Any]] = [ending, passed_on]
    wait(either, return_when=FIRST_COMPLETED)
    return _answer(call, ending) if passed_on.done() else call.plain_answer(ending.result())


async def _answer(call: FencedCall, ending: "Future[Ended]") -> Any:
    try:
        return call.answer(await asyncio.wrap_future(ending))
    except NotDone as error:
        not_done = error
    raise call.for_caller(not_done)
