"""A client of a log in a file whose connection, descriptors or decisions are gone."""

import asyncio
import os
import resource
import signal
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path

import pytest

from epochfence.clients import Committed, Planner, connect
from epochfence.clients.connections import file as file_connection
from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.ledgers import Ledgers
from epochfence.errors import ClusterError, LogError
from epochfence.log.file import processor_launcher
from epochfence.log.file.database import DEFAULT_PARTITIONS, DiskError, LogFile
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.paths import call_with_socket_path, open_socket
from epochfence.log.file.processor_launcher import connect_to_processor, start_processor
from epochfence.settings import Settings
from tests.support.contract.ledgers import is_last
from tests.support.logs.builders import call
from tests.support.logs.file_log import address, end_processors, processors_of, run

OPTIONS = ProcessorOptions.from_settings(Settings())


async def nothing(run: ToolRun) -> bytes:
    return b""


def test_a_reader_that_was_busy_while_the_connection_closed_is_told(folder: Path) -> None:
    async def scene() -> None:
        async with connect(address(folder)) as connection:
            batches = connection.read({})
            assert (await anext(batches)).caught_up
        with pytest.raises(ConnectionClosedError):
            async with asyncio.timeout(60):
                await anext(batches)

    run(scene)


@contextmanager
def free_descriptors(count: int) -> Iterator[None]:
    """This process can open only so many more files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest = os.open(os.devnull, os.O_RDONLY)
    os.close(lowest)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest + count, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize("count", range(4))
def test_a_processor_that_cannot_be_reached_for_want_of_descriptors_is_an_error_of_ours(
    folder: Path, count: int
) -> None:
    with free_descriptors(count), pytest.raises(ClusterError, match="Too many open files"):
        connect_to_processor(folder / "agent.epochfence", OPTIONS)


@pytest.mark.parametrize("writable", [False, True])
@pytest.mark.parametrize("count", range(4))
def test_a_file_that_cannot_be_opened_for_want_of_descriptors_can_be_opened_later(
    folder: Path, count: int, writable: bool
) -> None:
    path = folder / "agent.epochfence"
    LogFile(path, writable=True, prefix="epochfence.").close()
    with (
        free_descriptors(count),
        pytest.raises(ClusterError, match="too many open files") as raised,
        LogFile(path, writable=writable, prefix="epochfence.") as log,
    ):
        log.sync()
    assert not isinstance(raised.value, DiskError)


def test_a_client_without_a_free_descriptor_reaches_the_next_processor_later(folder: Path) -> None:
    async def scene() -> None:
        async with (
            connect(address(folder)) as connection,
            Planner(connection, answer_timeout_ms=10_000, compensated_elsewhere=True) as planner,
        ):
            assert isinstance(await planner.run(nothing, timeout_ms=60_000), Committed)
            (processor,) = processors_of(folder / "agent.epochfence")
            with free_descriptors(0):
                os.kill(processor, signal.SIGKILL)
                with pytest.raises(ClusterError):
                    async with asyncio.timeout(60):
                        await connection.append(call())
            async with asyncio.timeout(60):
                while not isinstance(await planner.run(nothing, call_id="8", timeout_ms=60_000), Committed):
                    await asyncio.sleep(0.1)

    run(scene)


@pytest.mark.parametrize("error", [RuntimeError("can't start new thread"), PermissionError(13, "Permission denied")])
def test_a_client_reaches_the_next_processor_after_an_error_that_nobody_expects(
    folder: Path, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: Path, options: ProcessorOptions) -> None:
        raise error

    async def scene() -> None:
        async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            monkeypatch.setattr(file_connection, "connect_to_processor", fail)
            (processor,) = processors_of(folder / "agent.epochfence")
            os.kill(processor, signal.SIGKILL)
            for _ in range(2):
                with pytest.raises(ClusterError, match=str(error.args[-1])):
                    await asyncio.wait_for(connection.append(call()), 60)
            monkeypatch.undo()
            assert isinstance(await planner.run(nothing, timeout_ms=60_000), Committed)

    run(scene)


def test_a_client_waits_while_others_fill_the_queue_of_the_processor(folder: Path) -> None:
    path = folder / "agent.epochfence"
    with open_socket() as listener, open_socket() as first, ThreadPoolExecutor(1) as threads:
        call_with_socket_path(path, listener.bind)
        listener.listen(0)
        call_with_socket_path(path, first.connect)
        connecting = threads.submit(connect_to_processor, path, OPTIONS)
        with pytest.raises(TimeoutError):
            connecting.result(0.2)
        listener.accept()[0].close()
        connecting.result(60).close()


@pytest.mark.parametrize("survives", [True, False])
def test_a_processor_that_starts_after_the_deadline_is_tried_but_not_replaced(
    folder: Path, survives: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts = []

    def start_late(path: Path, options: ProcessorOptions) -> bool:
        assert not any(starts), "another processor is started after the deadline"
        monkeypatch.setattr(processor_launcher, "_START_TIMEOUT_S", 60.0)  # for the start; the deadline is already set
        starts.append(start_processor(path, options))
        if not survives:
            end_processors(path)
        return starts[-1]

    monkeypatch.setattr(processor_launcher, "_START_TIMEOUT_S", 0.0)
    monkeypatch.setattr(processor_launcher, "start_processor", start_late)
    with nullcontext() if survives else pytest.raises(ClusterError, match="started, but accepts no connection"):
        connect_to_processor(folder / "agent.epochfence", OPTIONS).close()


@pytest.mark.parametrize("gap", [1, 5_000])
def test_decisions_that_are_missing_in_the_file_are_an_error_for_a_reader(folder: Path, gap: int) -> None:
    async def scene() -> None:
        async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            assert isinstance(await planner.run(nothing, timeout_ms=60_000), Committed)
            with closing(sqlite3.connect(folder / "agent.epochfence")) as database, database:
                for number in range(DEFAULT_PARTITIONS):
                    database.execute(f'UPDATE "decisions-{number}" SET "offset" = 1 + ? WHERE "offset" = 1', (gap,))

            async def follow() -> None:
                async for batch in connection.read({}):
                    assert not batch.caught_up

            with pytest.raises(LogError, match="offset 1,"):
                await asyncio.wait_for(follow(), 60)

    run(scene)


def test_a_program_with_thousands_of_open_files_can_start_a_processor(folder: Path) -> None:
    """`select` takes no descriptor above 1,023."""
    with free_descriptors(2_000), ExitStack() as opened:
        while opened.enter_context(Path(os.devnull).open()).fileno() < 1_024:
            pass
        connect_to_processor(folder / "agent.epochfence", OPTIONS).close()


def test_a_cancelled_close_still_ends_the_appends_that_wait(folder: Path) -> None:
    async def scene() -> None:
        with ExitStack() as afterwards, pytest.raises(TimeoutError):  # noqa: PT012
            async with asyncio.timeout(None) as limit, connect(address(folder)) as connection:
                for processor in processors_of(folder / "agent.epochfence"):
                    os.kill(processor, signal.SIGSTOP)
                    afterwards.callback(os.kill, processor, signal.SIGCONT)
                appending = asyncio.create_task(connection.append(call()))
                await asyncio.sleep(0)
                limit.reschedule(0)
        with pytest.raises(ClusterError, match="closed before the event was acknowledged"):
            await appending

    run(scene)


@pytest.mark.parametrize("socket_is", ["behind", "lost"])
def test_an_entry_that_a_connection_has_not_heard_of_ends_its_head(folder: Path, socket_is: str) -> None:
    async def scene() -> None:
        async with connect(address(folder)) as connection, connect(address(folder)) as other:
            head = await Ledgers(connection, "test").append("chat", b"mine")
            connection._transport.pause_reading()
            await Ledgers(other, "test").append("chat", b"another's")
            if socket_is == "lost":
                connection._transport.abort()
                await Ledgers(connection, "test").head("another chat")
            else:
                asyncio.get_running_loop().call_soon(connection._transport.resume_reading)
            assert not await is_last(connection, head)

    run(scene)
