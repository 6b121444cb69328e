"""A worker stops when its parent is gone. No broker."""

import select
import socket
import subprocess
import sys

import pytest

WORKER = """
import time
from epochfence.engine.process.supervisor import StopFlag, WorkerStatus, report_to_parent
should_stop = StopFlag(is_child=True)
report_to_parent(WorkerStatus.IDLE)
while not should_stop():
    time.sleep(0.01)
"""


@pytest.mark.parametrize("reads_status", [True, False])
def test_a_worker_stops_when_its_parent_dies(reads_status: bool) -> None:
    """On Linux, a socket that is closed with unread data gives its peer an error instead of an end of file."""
    parent_end, worker_end = socket.socketpair()
    with parent_end, worker_end, subprocess.Popen([sys.executable, "-c", WORKER], stdin=worker_end.fileno()) as worker:
        try:
            assert select.select([parent_end], [], [], 60)[0], "the worker has reported"
            if reads_status:
                parent_end.recv(1)
            parent_end.close()
            assert worker.wait(10) == 0
        finally:
            worker.kill()
