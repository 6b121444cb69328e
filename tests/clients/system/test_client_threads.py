"""The clients' own threads, where the system gives none."""

import asyncio
import subprocess
import sys
import threading
import weakref
from concurrent.futures import Executor

from epochfence import Fence, fenced
from epochfence.clients import function_runner
from epochfence.system.threads import run_in_thread
from epochfence.testing import MemoryCluster
from tests.support.waiting import until

WITHOUT_THREADS = """
import asyncio, threading
from epochfence.system.threads import run_in_thread
from epochfence.errors import ClusterError

async def main():
    threading.stack_size(1 << 46)  # more than there is
    try:
        await run_in_thread(int)
    except ClusterError as error:
        print(error)
    threading.stack_size(0)
    print(await run_in_thread(int, 7))

asyncio.run(main())
"""


def test_a_lack_of_threads_is_an_error_that_is_waited_for() -> None:
    ran = subprocess.run([sys.executable, "-c", WITHOUT_THREADS], capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert "can't start new thread" in ran.stdout
    assert ran.stdout.endswith("\n7\n")


def test_a_fenced_coroutine_needs_no_thread(monkeypatch) -> None:
    @fenced(undo=None, key=None)
    async def book() -> str:
        return "booked"

    async def main() -> str:
        async with Fence.open([book], connection=MemoryCluster().connect(), tenant=None) as fence:
            monkeypatch.setattr(function_runner._tool_threads, "pool", NoThreads())
            with fence.step("trip", step=1, tool_call_id="a"):
                return await book()

    assert asyncio.run(main()) == "booked"


class NoThreads(Executor):
    def submit(self, *_):
        raise RuntimeError("can't start new thread")


READING = """
import asyncio, socket, threading
from epochfence.errors import ClusterError
from epochfence.log.kafka.async_reader import AsyncCommittedReader

async def main():
    silent = socket.create_server(("127.0.0.1", 0))
    config = {"bootstrap.servers": f"127.0.0.1:{silent.getsockname()[1]}", "group.id": "reader"}
    for stack in (1 << 46, 0):
        reading = AsyncCommittedReader(config, "decisions", {0: 0})
        threading.stack_size(stack)
        try:
            print(await reading.fetch())
        except ClusterError as error:
            print(error)
        await reading.close()

asyncio.run(main())
"""


def test_a_reader_without_a_thread_can_be_opened_again() -> None:
    ran = subprocess.run([sys.executable, "-c", READING], capture_output=True, text=True, check=False, timeout=60)
    assert (ran.returncode, ran.stderr) == (0, "")
    first, second = ran.stdout.splitlines()
    assert "can't start new thread" in first
    assert second.startswith("FetchedBatch")


AT_EXIT = """
import atexit, sys, threading, time
from epochfence.system import thread_pool

def refuse(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")

def at_exit():
    threading.Thread.start = refuse  # as in Python 3.12
    both, pool = threading.Barrier(2), thread_pool.ThreadPool(9, "late")
    print(sorted(job.result(30) for job in [pool.submit(both.wait) for _ in range(6)]))
    pool.shutdown()
    print(thread_pool.ThreadPool(1, "later").submit(int, 7).result(30))

def slow():
    has_begun.set()
    has_ended.wait()
    while not early._waiters:  # until the exit waits for this job
        time.sleep(0.01)
    print("whole")

has_begun, has_ended = threading.Event(), threading.Event()
thread_pool._SPARE_THREADS = 3
thread_pool.start_spare_threads()
atexit.register(has_ended.set)
atexit.register(at_exit)
early = thread_pool.ThreadPool(1, "early").submit(slow)
has_begun.wait()
"""


def test_pools_work_in_an_atexit_handler_without_new_threads_and_a_running_job_is_finished() -> None:
    ran = subprocess.run([sys.executable, "-c", AT_EXIT], capture_output=True, text=True, check=False, timeout=60)
    assert (ran.stdout, ran.stderr) == ("[0, 0, 0, 1, 1, 1]\n7\nwhole\n", "")


def test_a_task_that_is_cancelled_as_its_result_arrives_does_not_keep_the_result():
    """The result can be a connection, whose Kafka clients end with its last reference."""
    made = weakref.WeakSet()
    is_awaited = threading.Event()

    class Connection:
        def __init__(self):
            made.add(self)
            is_awaited.wait()

    async def scene():
        task = asyncio.create_task(run_in_thread(Connection))
        await asyncio.sleep(0)
        is_awaited.set()
        while not task._fut_waiter.done():
            await asyncio.sleep(0)
        assert task.cancel()
        await asyncio.wait([task])
        await asyncio.to_thread(until, lambda: not made, f"{task} has dropped the result", 5)

    asyncio.run(scene())
