"""The pool reuses its newest idle thread, retires the others, and loses no job over that."""

import threading
import time

import pytest

from epochfence.system import thread_pool
from epochfence.system.thread_pool import ThreadPool


def run_burst(pool, size):
    """Returns the threads."""
    barrier = threading.Barrier(size)

    def meet():
        barrier.wait(60)
        return threading.current_thread()

    return [job.result(60) for job in [pool.submit(meet) for _ in range(size)]]


def wait_for_survivors(threads, count):
    deadline_s = time.monotonic() + 60
    while sum(thread.is_alive() for thread in threads) != count:
        assert time.monotonic() < deadline_s
        time.sleep(0.005)


def test_serial_jobs_after_a_burst_share_one_thread(monkeypatch):
    monkeypatch.setattr(thread_pool, "_MAX_IDLE_S", 600)
    with ThreadPool(20, "test") as pool:
        run_burst(pool, 20)
        assert len({pool.submit(threading.current_thread).result(60) for _ in range(20)}) == 1


def test_all_idle_threads_but_one_retire_and_the_pool_grows_again(monkeypatch):
    monkeypatch.setattr(thread_pool, "_MAX_IDLE_S", 0)
    with ThreadPool(8, "test") as pool:
        threads = {thread for _ in range(20) for thread in run_burst(pool, 8)}
        wait_for_survivors(threads, 1)


def test_waiting_jobs_run_in_order_also_after_shutdown():
    gate = threading.Event()
    order = []
    with ThreadPool(1, "test") as pool:
        pool.submit(gate.wait, 60)
        jobs = [pool.submit(order.append, number) for number in range(4)]
        jobs[1].cancel()
        pool.shutdown(wait=False)
        with pytest.raises(RuntimeError, match="after shutdown"):
            pool.submit(int)
        gate.set()
    assert order == [0, 2, 3]


def test_the_threads_of_a_forgotten_pool_end():
    wait_for_survivors(run_burst(ThreadPool(3, "test"), 3), 0)
