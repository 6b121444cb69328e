"""A log in a file while the disk is full, a client computes, or only reading is allowed."""

import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.clients import Committed, Decisions, Planner, Unknown, connect
from epochfence.clients.connections.file import FileConnection
from epochfence.clients.function_runner import ToolRun
from epochfence.engine.file import server
from epochfence.engine.file.run import run_in_foreground
from epochfence.log.file.paths import call_with_socket_path, open_socket
from epochfence.log.file.processor_launcher import fetch_processor_pid
from epochfence.protocol.vocabulary import Verdict
from epochfence.settings import Settings
from tests.chaos.preloaded import compiled
from tests.support.logs.file_log import address, end_processors, proof_of, run
from tests.support.processes.verbs import command_line, environment


async def nothing(run: ToolRun) -> bytes:
    return b""


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs Linux")
def test_a_full_disk_is_named_and_the_same_call_goes_on_when_there_is_room(folder: Path) -> None:
    full = folder / "full"
    kept = {**environment(), "LD_PRELOAD": str(compiled("full_disk", folder)), "FULL_DISK": str(full)}

    async def scene() -> None:
        async with (
            connect(address(folder)) as connection,
            Planner(connection, answer_timeout_ms=60_000, compensated_elsewhere=True) as planner,
        ):
            assert isinstance(await planner.run(nothing, timeout_ms=60_000), Committed)
            full.touch()
            unknown = await planner.run(nothing, call_id="7")
            assert isinstance(unknown, Unknown)
            assert "is full" in unknown.why
            full.unlink()
            async with asyncio.timeout(60):
                while not isinstance(await planner.run(nothing, call_id="7", timeout_ms=60_000), Committed):
                    await asyncio.sleep(0.1)

    command = command_line("run", "--log", address(folder))
    with subprocess.Popen(command, env=kept, stdout=subprocess.PIPE) as processor:
        assert processor.stdout is not None
        assert processor.stdout.readline().startswith(b"ready")
        try:
            run(scene)
        finally:
            processor.send_signal(signal.SIGTERM)
    proof = proof_of(folder / "agent.epochfence")
    assert (proof.holds, proof.counts["calls"]) == (True, 2)


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs Linux")
def test_a_disk_that_fails_to_sync_loses_nothing_and_nothing_is_run_twice(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bad = folder / "bad"
    monkeypatch.setenv("LD_PRELOAD", str(compiled("full_disk", folder)))  # for the processors that the client starts
    monkeypatch.setenv("BAD_DISK", str(bad))
    ran: list[str] = []

    async def tool(run: ToolRun) -> bytes:
        ran.append(run.call_id)
        return b""

    async def scene() -> None:
        async with (
            connect(address(folder)) as connection,
            Planner(connection, answer_timeout_ms=3_000, compensated_elsewhere=True) as planner,
        ):
            async with Planner(connection, answer_timeout_ms=60_000, compensated_elsewhere=True) as patient:
                assert isinstance(await patient.run(tool, call_id="6", timeout_ms=60_000), Committed)
            bad.touch()
            assert isinstance(await planner.run(tool, call_id="7", timeout_ms=60_000), Unknown)
            bad.unlink()
            async with asyncio.timeout(60):
                while not isinstance(await planner.run(tool, call_id="7", timeout_ms=60_000), Committed):
                    await asyncio.sleep(0.1)

    run(scene)
    assert ran == ["6", "7"]
    proof = proof_of(folder / "agent.epochfence")
    assert (proof.holds, proof.counts["calls"]) == (True, 2)


def _computes(log: str, begun: "multiprocessing.synchronize.Event") -> None:
    async def scene() -> None:
        async with connect(log):
            begun.set()
            sum(range(2**62))  # this never releases the interpreter's lock, so no thread of the program can decide

    asyncio.run(scene())


def test_a_program_that_computes_holds_nobody_up(folder: Path) -> None:
    """It has opened the log first, and so has started the processor."""
    spawned = multiprocessing.get_context("spawn")
    begun = spawned.Event()
    busy = spawned.Process(target=_computes, args=(address(folder), begun), daemon=True)
    busy.start()
    assert begun.wait(60)

    async def scene() -> None:
        async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            for _ in range(20):
                assert isinstance(await planner.run(nothing, timeout_ms=60_000), Committed)

    try:
        run(scene)
    finally:
        busy.kill()
        busy.join()


def test_a_log_in_a_folder_that_may_only_be_read_is_audited(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene() -> None:
        async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            assert isinstance(await planner.run(nothing, timeout_ms=60_000), Committed)

    run(scene)
    end_processors(folder / "agent.epochfence")
    monkeypatch.setattr(os, "access", lambda path, mode: mode == os.R_OK)  # a test may run as root
    assert proof_of(folder / "agent.epochfence").counts["calls"] == 1
    assert [path.name for path in folder.iterdir()] == ["agent.epochfence"]


@pytest.fixture
def served(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A log whose processor runs in a thread of this process, and hangs up on who leaves more than 50 kB unread."""
    monkeypatch.setattr(server, "_MAX_SEND_BUFFER_BYTES", 50_000)
    path, ready, stops = folder / "agent.epochfence", threading.Event(), threading.Event()
    arguments = (path, Settings(), lambda line: ready.set(), stops.is_set)
    thread = threading.Thread(target=run_in_foreground, args=arguments)
    thread.start()
    assert ready.wait(60)
    yield path
    stops.set()
    thread.join(60)


def test_the_processor_closes_a_connection_with_another_protocol(served: Path) -> None:
    with open_socket() as stranger:
        call_with_socket_path(served, stranger.connect)
        stranger.settimeout(60)
        assert b"decisions" in stranger.recv(65536)
        stranger.sendall(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n" * 10)
        assert stranger.recv(65536) == b""
    assert fetch_processor_pid(served) == os.getpid()


def test_a_client_that_was_too_slow_misses_nothing(served: Path) -> None:
    async def scene() -> None:
        async with (
            connect(f"file:{served}") as slow,
            connect(f"file:{served}") as other,
            Planner(other, answer_timeout_ms=60_000, compensated_elsewhere=True) as planner,
        ):
            assert isinstance(slow, FileConnection)
            assert slow._transport is not None
            first = slow._socket
            seen: list[int] = []

            async def follow() -> None:
                async for found in Decisions(slow).read():
                    seen.append(found.decision.seq)

            following = asyncio.ensure_future(follow())
            with slow.watch("watched") as watch:
                slow._transport.pause_reading()
                assert isinstance(await planner.run(nothing, call_id="watched", timeout_ms=60_000), Committed)
                for _ in range(20):
                    assert isinstance(await planner.run(nothing, b"x" * 100_000, timeout_ms=60_000), Committed)
                slow._transport.resume_reading()
                verdicts = [(await watch.next()).decision.verdict for _ in range(2)]
                assert verdicts == [Verdict.OPEN, Verdict.COMMIT]
            while len(seen) < 42:
                await asyncio.sleep(0.05)
            following.cancel()
            assert slow._socket is not first  # it was hung up on, and has come back
            assert isinstance(
                await Planner(slow, compensated_elsewhere=True).run(nothing, timeout_ms=60_000), Committed
            )

    run(scene)
