"""Threads for blocking work of the clients, such as a journal, a view's database or a request to the cluster, and for
users' plain functions.

`asyncio.to_thread` has one pool for the whole program, with six threads on two cores. Six blocking tools would stop the
journal, and with it all other calls until their deadlines.
"""

import asyncio
import os
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import ParamSpec, TypeVar

from epochfence.errors import starting_a_thread
from epochfence.system.thread_pool import ThreadPool

Value = TypeVar("Value")
Parameters = ParamSpec("Parameters")

_MAX_THREADS = 256


class Threads:
    """A pool of threads. A forked process gets a new one, because the threads of its parent do not exist there."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._make_pool()
        os.register_at_fork(after_in_child=self._make_pool)

    def _make_pool(self) -> None:
        self.pool = ThreadPool(_MAX_THREADS, self._name)


_client_threads = Threads("epochfence-client")


async def in_thread(work: Callable[Parameters, Value], *args: Parameters.args, **named: Parameters.kwargs) -> Value:
    """Run a function in a thread of the clients. Raises ClusterError if the system gives none."""
    call = partial(copy_context().run, work, *args, **named)
    with starting_a_thread():
        running = asyncio.get_running_loop().run_in_executor(_client_threads.pool, call)
    try:
        return await running
    finally:
        del running  # a cancellation's traceback refers to this frame, and must not keep a result that nobody got


def is_client_pool(executor: object) -> bool:
    """Whether this is the executor of `in_thread`."""
    return executor is _client_threads.pool
