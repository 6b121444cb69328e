"""Each process of `epochfence mcp` is killed at any moment of a call, and nothing is left that nobody wanted."""

import asyncio
import os
import random
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from epochfence.clients import connect
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Outcome
from epochfence.settings import load_settings
from tests.support.mcp_peers.mcp_client import Client, Fence, log_in_file, words
from tests.support.waiting import until

pytestmark = pytest.mark.integration

ROUNDS = int(os.environ.get("EPOCHFENCE_KILL_ROUNDS", "4"))
TOOLS = """
[tools.book]
timeout_s = 8
undo = "free_seat"
undo_arguments = { seat = "$.arguments.seat" }
[tools.book-late]
timeout_s = 0.3
undo = "cancel_booking"
undo_arguments = { reference = "$.result.structuredContent.reference" }
absent = "no booking"
"""


def server(fence: Fence, client: Client) -> None:
    os.kill(fence.server_pid(), signal.SIGKILL)


def daemon(fence: Fence, client: Client) -> None:
    fence.kill_daemon()


def client(fence: Fence, client: Client) -> None:
    client.die()


def machine(fence: Fence, client: Client) -> None:
    """All of them at once, as where the power is cut."""
    server = fence.server_pid()
    fence.kill_daemon()
    with suppress(ProcessLookupError):  # its input has ended
        os.kill(server, signal.SIGKILL)
    client.die()


def records(variables: dict[str, str]) -> list[CallRecord]:
    async def read() -> list[CallRecord]:
        async with connect(load_settings(log=variables["EPOCHFENCE_LOG"])) as connection:
            return await connection.calls(lambda record: True)

    return asyncio.run(read())


@pytest.mark.rotating(one_in=2)
@pytest.mark.parametrize("kill", [server, daemon, client, machine])
def test_the_effects_that_stand_after_a_kill_are_the_calls_that_count_as_done(
    tmp_path: Path, kill: Callable[[Fence, Client], None]
) -> None:
    log = log_in_file(tmp_path)
    with Fence(tmp_path / "own", TOOLS, **log) as fence:
        for number in range(ROUNDS):
            chance = random.Random(number)
            seat, said = f"seat {number}", f"said {number}"
            victim = fence.client().__enter__()
            assert "reference" in words(victim.call("book", seat=f"first {number}"))  # so the fence is held
            call = victim.begin("book", seat=seat, say_when=said)
            saying = threading.Timer(chance.choice([0.0, 0.02, 0.1]), fence.let, [said])
            saying.start()
            time.sleep(chance.choice([0.0, 0.01, 0.03, 0.1, 0.2]))
            kill(fence, victim)
            saying.join()
            if kill not in (client, machine):
                victim.leave()
            if victim.answers(call) and "result" in victim.answers(call)[0]:
                result = victim.answers(call)[0]["result"]
                assert result.get("isError") or seat in fence.held(), words(result)
        with fence.client():
            until(lambda: all(record.closed for record in records(log)), "nothing to be owed", 90)
        done = [record for record in records(log) if record.committed_outcome is Outcome.SUCCESS]
        assert len(fence.held()) == len(done) >= ROUNDS


def test_a_late_answer_in_the_log_outlives_the_daemon(tmp_path: Path) -> None:
    """Only the answer says what to undo, and the daemon that has heard it is killed before it could."""
    with Fence(tmp_path / "own", TOOLS, linger_s=600, **log_in_file(tmp_path)) as fence:
        victim = fence.client().__enter__()
        fence.let("no-undo")
        while "not started" in words(victim.call("book-late", seat="1", say_when="said")):
            pass
        fence.let("said")
        until(lambda: "cancel fails" in fence.done(), "an undo that fails")
        fence.kill_daemon()
        victim.leave()
        (fence.data / "no-undo").unlink()
        with fence.client():
            until(lambda: fence.held() == [], "the seat to be free")


def test_two_machines_with_one_config_undo_a_call_once(tmp_path: Path) -> None:
    log, data = log_in_file(tmp_path), tmp_path / "data"
    one, other = (Fence(tmp_path / name, TOOLS, data, linger_s=600, **log) for name in "ab")
    with one, other:
        with one.client() as ours, other.client() as theirs:
            while "not started" in words(theirs.call("book", seat="theirs")):
                pass
            while "not started" in words(ours.call("book-late", seat="ours", say_when="said")):
                pass
            one.let("said")
            until(lambda: "ours" not in one.held(), "the seat to be free")
            until(lambda: all(record.closed for record in records(log)), "nothing to be owed")
        assert one.held() == ["theirs"]
        assert [line.split()[0] for line in one.done()].count("cancel") == 1
