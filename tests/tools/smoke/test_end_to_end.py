"""One run from end to end, on a file and on a real broker: a user's program, the processor, and the audit."""

import subprocess
import sys

import pytest

from tests.support.logs.file_log import address, end_processors
from tests.support.processes.verbs import command_line, environment
from tests.support.servers.cluster import provide
from tests.support.servers.fenced import fence

PROGRAM = """
import asyncio
import threading

from epochfence import Fence, fenced
from epochfence.agents import NotDone

held = set()
given_up, written = threading.Event(), threading.Event()


def free(undo):
    held.discard(undo.args["seat"])


@fenced(undo=free, timeout=60)
def book(seat: int) -> str:
    held.add(seat)
    return f"seat {seat} is yours"


@fenced(undo=free, timeout=5)
def book_late(seat: int) -> str:
    given_up.wait()
    held.add(seat)  # the ghost write
    written.set()
    return f"seat {seat} is yours"


async def main():
    async with Fence.open([book, book_late], name="bookings", journal="bookings.sqlite", tenant=None) as fence:
        with fence.step("trip", step=1, tool_call_id="a"):
            print(await asyncio.to_thread(book, 11))
        try:
            with fence.step("trip", step=2, tool_call_id="b"):
                print(await asyncio.to_thread(book_late, 12))
        except NotDone:
            print("given up")
        given_up.set()
        while not written.is_set() or 12 in held:
            await asyncio.sleep(0.02)
    print("held:", *held)


asyncio.run(main())
"""


@pytest.fixture(params=["file", pytest.param("broker", marks=pytest.mark.integration)])
def log(request, tmp_path):
    """The variables that name a log with a processor."""
    if request.param == "file":
        yield {"EPOCHFENCE_LOG": address(tmp_path)}
        end_processors(tmp_path / "agent.epochfence")
        return
    with provide(tmp_path / "broker") as cluster, fence(cluster, tmp_path) as fenced:
        yield {
            "EPOCHFENCE_BOOTSTRAP_SERVERS": cluster.bootstrap_servers,
            "EPOCHFENCE_TOPIC_PREFIX": fenced.sandbox.prefix,
        }


def test_a_late_write_is_undone_and_the_audit_proves_the_log(log, tmp_path):
    def output_of(*command):
        ran = subprocess.run(
            command, cwd=tmp_path, env=environment() | log, capture_output=True, text=True, timeout=120, check=False
        )
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    assert output_of(sys.executable, "-c", PROGRAM).splitlines() == ["seat 11 is yours", "given up", "held: 11"]
    assert "STALE_EPOCH" in output_of(*command_line("decisions", "--json"))
    output_of(*command_line("audit", "verify"))
