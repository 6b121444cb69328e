"""The pools of threads. Each kind of work has its own, so that the fence's work never waits behind a user's function.

`asyncio.to_thread` has one pool for the whole program, with six threads on two cores. Six blocking tools would stop the
journal, and with it all other calls until their deadlines.
"""

import asyncio
import os
import sys
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from functools import partial
from typing import ParamSpec, TypeVar

from epochfence.errors import starting_a_thread
from epochfence.system.django_connections import close_old_connections
from epochfence.system.thread_pool import ThreadPool

Value = TypeVar("Value")
Parameters = ParamSpec("Parameters")

_MAX_THREADS = 256

DEPTH: ContextVar[int] = ContextVar("epochfence_depth", default=0)
"""The number of users' functions in our threads within which the present code was called."""


class Threads:
    """A pool of threads. A forked process gets a new one, because the threads of its parent do not exist there."""

    def __init__(self, name: str, max_threads: int = _MAX_THREADS) -> None:
        self._name = name
        self._max_threads = max_threads
        self._make_pool()
        os.register_at_fork(after_in_child=self._make_pool)

    def _make_pool(self) -> None:
        self.pool = ThreadPool(self._max_threads, self._name)

    def start(self, work: Callable[[], Value]) -> "asyncio.Future[Value]":
        """Run a function with the present context variables. Raises ClusterError if the system gives no thread."""
        with starting_a_thread():
            return asyncio.get_running_loop().run_in_executor(self.pool, copy_context().run, work)


class UserThreads(Threads):
    """For users' functions. None may wait after its last check, so there is no queue: take a slot before the check."""

    def __init__(self, name: str) -> None:
        super().__init__(name, max_threads=sys.maxsize)

    def start(self, work: Callable[[], Value]) -> "asyncio.Future[Value]":
        """Run a function at once, as a web server runs a request."""
        return super().start(partial(_run_as_request, work))


def _run_as_request(work: Callable[[], Value]) -> Value:
    DEPTH.set(DEPTH.get() + 1)
    close_old_connections()
    try:
        return work()
    finally:
        close_old_connections()


_client_threads = Threads("epochfence-client")
"""For the clients' own blocking work: a journal, a view's database, a request to the cluster."""
digest_threads = Threads("epochfence-digest", max_threads=4)
"""For the slow digests of secrets. Few, because each digest takes a core and 4 MiB."""
callback_threads = UserThreads("epochfence-callback")
"""For undos, lookups, alert callbacks, and the plain functions that a `ToolLoop` calls."""


async def in_thread(work: Callable[Parameters, Value], *args: Parameters.args, **named: Parameters.kwargs) -> Value:
    """Run a function in a thread of the clients. Raises ClusterError if the system gives none."""
    running = _client_threads.start(partial(work, *args, **named))
    try:
        return await running
    finally:
        del running  # a cancellation's traceback refers to this frame, and must not keep a result that nobody got


def is_client_pool(executor: object) -> bool:
    """Whether this is a pool of this module. No fenced tool runs in these."""
    return any(executor is each.pool for each in (_client_threads, digest_threads, callback_threads))
