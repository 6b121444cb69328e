"""A signal's handler raises in a thread that waits for a plain tool, as Ctrl-C and Celery's soft time limit do."""

import signal
import threading
from contextlib import suppress

import pytest

from epochfence.agents import Fence, fenced
from epochfence.testing import MemoryCluster
from epochfence.testing.busy_threads import read_current_frames
from tests.support.waiting import until


class SoftTimeLimitError(Exception):
    pass


def is_caller_waiting():
    return read_current_frames()[threading.main_thread().ident].f_code is threading.Condition.wait.__code__


@pytest.mark.parametrize("interruption", [KeyboardInterrupt, SoftTimeLimitError])
@pytest.mark.parametrize(("block", "stands"), [("leave", {12}), ("undo", set()), ("transaction", set())])
def test_an_interrupted_caller_is_a_cancelled_one(interruption, block, stands):
    seats, may_land = set(), threading.Event()

    @fenced(undo=lambda undo: seats.discard(12), settle=0)
    def book() -> None:
        until(is_caller_waiting, "the wait of the caller")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        may_land.wait(60)
        seats.add(12)

    def interrupt(*_):
        raise interruption

    earlier = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with Fence.start([book], connection=MemoryCluster().connect(), tenant=None) as fence:
            if block == "transaction":
                place = fence.transaction("trip")
            else:
                place = fence.step("trip", step=1, tool_call_id="a", on_cancel=block)
            with place:
                with suppress(interruption):
                    book()
                fence.calls_of_blocking("trip")  # the fence has now seen that the caller has left
                may_land.set()
    finally:
        signal.signal(signal.SIGUSR1, earlier)
    assert seats == stands
