"""Separate thread pools for each kind of blocking work, so that internal I/O never queues behind user code.

`asyncio.to_thread` shares one pool, which has six threads on two cores. Six blocked tools would then stall journal
writes, and every other call would time out.
"""

import asyncio
import os
import sys
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from functools import partial
from typing import ParamSpec, TypeVar

from epochfence.errors import translate_thread_start_error
from epochfence.system.contexts import keep_in_empty_context
from epochfence.system.django_connections import close_old_connections
from epochfence.system.thread_pool import ThreadPool

Value = TypeVar("Value")
Params = ParamSpec("Params")

_MAX_THREADS = 256

NESTING_DEPTH = keep_in_empty_context(ContextVar[int]("epochfence_depth", default=0))
"""How many user functions, each running in one of these threads, enclose the current code."""


class ThreadRunner:
    """Runs functions in a thread pool for asyncio callers. The pool is recreated after a fork."""

    def __init__(self, name: str, max_threads: int = _MAX_THREADS) -> None:
        self._name = name
        self._max_threads = max_threads
        self._make_pool()
        os.register_at_fork(after_in_child=self._make_pool)

    def _make_pool(self) -> None:
        self.pool = ThreadPool(self._max_threads, self._name)

    def start(self, function: Callable[[], Value]) -> "asyncio.Future[Value]":
        """Run the function with the current context variables. Raise ClusterError if no thread can be started."""
        with translate_thread_start_error():
            return asyncio.get_running_loop().run_in_executor(self.pool, copy_context().run, function)


class UserCodeRunner(ThreadRunner):
    """An unbounded runner for user functions, which must start as soon as the caller has checked that they may.

    To limit concurrency, acquire a `Bulkhead` slot before that check.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name, max_threads=sys.maxsize)

    def start(self, function: Callable[[], Value]) -> "asyncio.Future[Value]":
        """Start the function immediately, recycling Django connections around it as a web request would."""
        return super().start(partial(_run_user_code, function))


def _run_user_code(function: Callable[[], Value]) -> Value:
    NESTING_DEPTH.set(NESTING_DEPTH.get() + 1)
    close_old_connections()
    try:
        return function()
    finally:
        close_old_connections()


_client_threads = ThreadRunner("epochfence-client")  # internal I/O: journals, local databases and cluster requests
digest_threads = ThreadRunner("epochfence-digest", max_threads=4)  # each slow hash of a secret uses a core and 4 MiB
callback_threads = UserCodeRunner("epochfence-callback")  # undos, lookups, alerts and a `ToolLoop`'s unfenced functions


async def run_in_thread(function: Callable[Params, Value], *args: Params.args, **kwargs: Params.kwargs) -> Value:
    """Like `asyncio.to_thread`, but in the internal pool. Raise ClusterError if no thread can be started."""
    future = _client_threads.start(partial(function, *args, **kwargs))
    try:
        return await future
    finally:
        # A CancelledError's traceback holds this frame, and would keep the undelivered result alive.
        del future


def is_client_pool(executor: object) -> bool:
    """Return whether the executor is one of this module's three pools, which never run fenced tools."""
    return any(executor is runner.pool for runner in (_client_threads, digest_threads, callback_threads))
