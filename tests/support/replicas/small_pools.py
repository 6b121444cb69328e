"""Small pools for tests in virtual time, where a coroutine stands for a tool in a thread."""

from contextlib import contextmanager
from unittest import mock

from epochfence.agents import fenced_call
from epochfence.calls.undoing import compensation
from epochfence.system import bulkhead


@contextmanager
def small_pools(size):
    """Each tool has `size` slots for its attempts and for its undos. None changes nothing."""
    if size is None:
        yield
        return
    with (
        mock.patch.object(bulkhead, "THREADS_OF_A_TOOL", size),
        mock.patch.object(compensation, "_UNDOS_OF_A_TOOL", size),
        mock.patch.object(fenced_call, "needs_thread", return_value=True),
    ):
        yield
