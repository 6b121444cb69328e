"""Runs user functions that may hang, on daemon threads that block neither the probe nor interpreter exit."""

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from typing import Any, TypeVar

from epochfence.clients.lazy_results import await_fully

Value = TypeVar("Value")

_CANCEL_TIMEOUT_S = 1.0


class _DaemonExecutor(ThreadPoolExecutor):
    """Runs each job in a new daemon thread. asyncio requires a default executor to subclass ThreadPoolExecutor."""

    def submit(self, function: Callable[..., Value], /, *args: Any, **kwargs: Any) -> "Future[Value]":
        future: Future[Value] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(function(*args, **kwargs))
            except StopIteration as error:  # a future of asyncio cannot carry it
                future.set_exception(RuntimeError("StopIteration").with_traceback(error.__traceback__))
            except BaseException as error:  # noqa: BLE001 - the future raises it
                future.set_exception(error)

        threading.Thread(target=run, name="epochfence-probe", daemon=True).start()
        return future


async def call_without_blocking(function: Callable[..., Any], *args: Any) -> Any:
    """Await an async function, or run a sync function in a daemon thread."""
    if inspect.iscoroutinefunction(function):
        return await await_fully(function(*args))
    result = await asyncio.get_running_loop().run_in_executor(_DaemonExecutor(), copy_context().run, function, *args)
    return await await_fully(result)


def run_in_new_loop(coroutine: Coroutine[Any, Any, Value]) -> Value:
    """Run a coroutine like `asyncio.run`, but abandon tasks and threads that hang at shutdown."""
    loop = asyncio.new_event_loop()
    loop.set_default_executor(_DaemonExecutor())
    try:
        return loop.run_until_complete(coroutine)
    finally:
        tasks = asyncio.all_tasks(loop)
        for task in tasks:
            task.cancel()
        tasks.add(loop.create_task(loop.shutdown_asyncgens()))
        loop.run_until_complete(asyncio.wait(tasks, timeout=_CANCEL_TIMEOUT_S))
        loop.close()
