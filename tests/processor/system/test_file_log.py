"""A log in a file where something goes wrong: a process dies, the disk is full, the folder is not fit."""

import asyncio
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from epochfence.clients import Committed, Permit, Planner, Unknown, blocking, connect
from epochfence.clients.function_runner import ToolRun
from epochfence.engine.file.run import run_in_foreground
from epochfence.errors import LogError, MisplacedError, UsageError
from epochfence.log import discovery
from epochfence.log.file import paths, processor_launcher
from epochfence.log.file.database import DEFAULT_PARTITIONS, LogFile
from epochfence.log.file.file_system_checks import is_single_file_mount, read_file_system_type, validate_log_path
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.paths import call_with_socket_path, open_socket, resolve_log_path, socket_path
from epochfence.log.file.processor_launcher import READY, fetch_processor_pid, start_processor
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.log.topics import load_topic_specs
from epochfence.settings import Settings, load_settings
from tests.support.logs.file_log import address, end_processors, processors_of, proof_of, run
from tests.support.waiting import until


async def nothing(run: ToolRun) -> bytes:
    return b""


def test_another_processor_decides_when_one_is_killed(folder: Path) -> None:
    path = folder / "agent.epochfence"

    async def scene() -> None:
        async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            for _ in range(3):
                permit = await planner.open("reserve")
                assert isinstance(permit, Permit)
                (processor,) = processors_of(path)
                os.kill(processor, signal.SIGKILL)
                assert isinstance(await planner.complete(permit, b"done"), Committed)
                assert isinstance(await planner.run(nothing), Committed)

    run(scene)
    assert proof_of(path).holds


def test_many_programs_open_a_new_log_at_once(folder: Path) -> None:
    path = folder / "agent.epochfence"

    async def one() -> None:
        async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            assert isinstance(await planner.run(nothing), Committed)

    async def scene() -> None:
        await asyncio.gather(*(one() for _ in range(8)))
        assert len(processors_of(path)) == 1

    run(scene)
    assert proof_of(path).counts["calls"] == 8


def test_a_forked_child_keeps_neither_the_lock_nor_the_processor(folder: Path) -> None:
    path = folder / "agent.epochfence"
    lock = ProcessorLock.try_acquire(path)
    assert lock is not None
    assert ProcessorLock.try_acquire(path) is None
    ends, ended = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(ended)
        os.read(ends, 1)
        os._exit(0)
    lock.close_descriptor()  # as if this process had died
    again: list[ProcessorLock | None] = []
    until(lambda: again.append(ProcessorLock.try_acquire(path)) or again[-1], "the lock")  # the child is alive
    os.close(ended)
    os.waitpid(child, 0)
    os.close(ends)
    assert again[-1] is not None
    again[-1].release()
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize("name", ["a b?mode=ro#x%41.epochfence", "ü" * 60, "-", "x" * 90])
def test_a_folder_and_a_file_with_odd_names(folder: Path, name: str) -> None:
    path = folder / name / ("long" * 20) / name

    async def scene() -> None:
        async with connect(f"file:{path}") as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            assert isinstance(await planner.run(nothing), Committed)

    path.parent.mkdir(parents=True)
    run(scene)
    assert proof_of(path).holds
    end_processors(path)


@pytest.mark.parametrize("descriptors", ["/proc/self/fd", "/nowhere"])
def test_a_deep_folder_is_reached_also_if_that_for_temporary_files_is_deep(
    folder: Path, descriptors: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = folder / ("long" * 20) / ("long" * 20) / "agent.epochfence"
    path.parent.mkdir(parents=True)
    monkeypatch.setattr(tempfile, "tempdir", str(path.parent))
    monkeypatch.setattr(paths, "_PROC_FD_DIRECTORY", Path(descriptors))
    with open_socket() as listener, open_socket() as client:
        call_with_socket_path(path, listener.bind)
        listener.listen()
        call_with_socket_path(path, client.connect)
    assert list(path.parent.iterdir()) == [socket_path(path)]


def test_places_that_hold_no_log_are_refused_by_name(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(path: Path) -> str:
        with pytest.raises(UsageError) as raised:
            validate_log_path(path)
        return str(raised.value)

    path = folder / "agent.epochfence"
    validate_log_path(path)
    assert "there is no directory" in refused(folder / "missing" / "a")
    path.write_bytes(b"")
    os.link(path, folder / "other")
    assert "hard link" in refused(path)
    (folder / "other").unlink()
    monkeypatch.setattr(os, "access", lambda path, mode: False)  # root may write everywhere
    assert "cannot be written" in refused(path)
    monkeypatch.undo()
    device = folder.stat().st_dev
    mounts = folder / "mountinfo"
    place = f"{os.major(device)}:{os.minor(device)}"
    mounts.write_text(f"1 0 0:1 / /x rw - proc proc rw\n2 1 {place} / / rw shared:1 - nfs4 server:/ rw\n")
    assert read_file_system_type(folder, mounts) == "nfs4"
    monkeypatch.setattr("epochfence.log.file.file_system_checks.read_file_system_type", lambda folder: "nfs4")
    assert "network file system (nfs4)" in refused(path)
    monkeypatch.setattr("epochfence.log.file.file_system_checks.read_file_system_type", lambda folder: "virtiofs")
    assert "named volume" in refused(path)
    mounts.write_text(f"2 1 {place} / {folder}/one\\040file rw shared:1 - ext4 /dev/x rw\n")
    assert is_single_file_mount(folder / "one file", mounts)
    assert not is_single_file_mount(folder, mounts)
    with pytest.raises(UsageError, match="is a directory"):
        resolve_log_path(f"file:{folder}")


def test_a_folder_that_is_closed_to_this_user_is_named(folder: Path) -> None:
    closed = folder / "closed"
    closed.mkdir(mode=0)
    child = os.fork()
    if child == 0:
        status = 1
        try:
            if os.getuid() == 0:
                os.setuid(65534)  # root may look everywhere
            for path in (closed / "agent.epochfence", closed / "inner" / "agent.epochfence"):
                with pytest.raises(UsageError, match="permission denied on a parent directory"):
                    resolve_log_path(f"file:{path}")
            with pytest.raises(UsageError, match="permission denied on a parent directory"):
                validate_log_path(path)
            status = 0
        finally:
            os._exit(status)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_a_users_folder_that_cannot_be_made_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", "/proc/nowhere")
    monkeypatch.setattr(discovery.BrokerDirectory, "status", lambda broker: None)
    with pytest.raises(UsageError, match="cannot create /proc/nowhere/epochfence"):
        discovery.find_log(Settings())


def test_a_file_that_is_no_log(folder: Path) -> None:
    path = folder / "notes.txt"
    path.write_text("what an agent has noted\n" * 100)
    with pytest.raises(UsageError, match="is not an epochfence log"):
        LogFile(path)
    with pytest.raises(UsageError, match="is not an epochfence log"):
        LogFile(path, writable=True, prefix="epochfence.")
    assert path.read_text().startswith("what an agent")
    with pytest.raises(UsageError, match="there is no log at"):
        LogFile(folder / "missing")


def test_a_log_that_is_replaced_while_it_is_used(folder: Path) -> None:
    path = folder / "agent.epochfence"

    async def scene() -> None:
        async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            assert isinstance(await planner.run(nothing), Committed)
            path.unlink()
            with pytest.raises(LogError, match="deleted"):
                await planner.run(nothing)

    run(scene)


def test_all_files_of_a_log_are_deleted_while_it_is_used(folder: Path) -> None:
    """The processor that still has them must not take away the socket of the next one."""
    path = folder / "agent.epochfence"

    async def scene() -> None:
        async with connect(address(folder)) as lasting:
            (before,) = processors_of(path)
            for one in folder.iterdir():
                one.unlink()
            async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
                assert isinstance(await planner.run(nothing), Committed)
                await asyncio.to_thread(until, lambda: before not in processors_of(path), "the end of the first one")
                assert isinstance(await planner.run(nothing), Committed)
            with pytest.raises(LogError, match="another log"):
                await Planner(lasting, answer_timeout_ms=60_000).run(nothing)

    run(scene)
    assert proof_of(path).counts["calls"] == 2


def test_a_copy_goes_on_and_says_so(folder: Path) -> None:
    path, copy = folder / "agent.epochfence", folder / "copy.epochfence"

    async def call(where: Path) -> None:
        async with connect(f"file:{where}") as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            assert isinstance(await planner.run(nothing), Committed)

    run(lambda: call(path))
    end_processors(path)
    shutil.copy(path, copy)
    run(lambda: call(copy))
    end_processors(copy)
    assert "copied or moved" in (folder / "copy.epochfence-processor.log").read_text()
    assert proof_of(copy).holds
    assert proof_of(copy).counts["calls"] == 2


MOUNTED = """
set -e
cd "$1"
mkdir -p lower upper work disk
[ "$2" = first ] || mount -t tmpfs another lower  # it takes the number that the disk had
mount -t overlay disk -o lowerdir=lower,upperdir=upper,workdir=work disk
exec "$3" -c "$4" "$1/disk/agent.epochfence"
"""
OPENED = """
import sys
from pathlib import Path
from epochfence.engine.file.decider import Decider
from epochfence.protocol.admission import Parameters

path = Path(sys.argv[1])
Decider(path, "epochfence.", Parameters(), None).close()
print(path.stat().st_dev)
"""


def test_a_log_whose_disk_is_mounted_again_is_no_copy(folder: Path) -> None:
    def opened(when: str) -> subprocess.CompletedProcess[str]:
        apart = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", MOUNTED, "sh"]
        return subprocess.run(
            [*apart, str(folder), when, sys.executable, OPENED], capture_output=True, text=True, check=False
        )

    if shutil.which("unshare") is None:
        pytest.skip("needs Linux")
    first = opened("first")
    if first.returncode and "Traceback" not in first.stderr:
        pytest.skip(f"no program may mount a disk of its own here: {first.stderr}")
    second = opened("later")
    assert second.stdout != first.stdout, "the disk has another number now"
    assert (second.returncode, second.stderr) == (0, "")


def test_a_log_of_another_prefix_is_refused_whether_or_not_its_processor_runs(folder: Path) -> None:
    other = load_settings(log=address(folder), topic_prefix="other.")

    async def scene() -> None:
        async with connect(address(folder)):
            with pytest.raises(UsageError, match=r"prefix 'epochfence\.'"):
                async with connect(other):
                    pass

    run(scene)
    end_processors(folder / "agent.epochfence")
    with pytest.raises(UsageError, match=r"prefix 'epochfence\.'"), blocking.connect(other):
        pass


def test_a_copy_of_a_log_in_use_is_whole(folder: Path) -> None:
    """The command in docs/guides/file-log.md. `cp` would miss what is still in the write-ahead log."""
    path, copy = folder / "agent.epochfence", folder / "copy.epochfence"

    def make_a_copy() -> None:
        with closing(sqlite3.connect(path)) as database:
            until(lambda: decisions_in(database) > 100, "the hundredth decision")
            database.execute(f"VACUUM INTO '{copy}'")

    async def scene() -> None:
        async with connect(address(folder)) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            assert isinstance(await planner.run(nothing), Committed)
            calls = asyncio.gather(*(planner.run(nothing) for _ in range(300)))
            await asyncio.to_thread(make_a_copy)
            assert all(isinstance(outcome, Committed) for outcome in await calls)

    async def go_on() -> None:
        async with connect(f"file:{copy}") as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            assert isinstance(await planner.run(nothing), Committed)

    run(scene)
    end_processors(path)
    copied = proof_of(copy)
    assert copied.holds
    assert 0 < copied.counts["calls"] <= proof_of(path).counts["calls"]
    run(go_on)
    end_processors(copy)
    assert proof_of(copy).counts["calls"] == copied.counts["calls"] + 1


def decisions_in(database: sqlite3.Connection) -> int:
    """How many decisions a file holds."""
    tables = (f'SELECT count(*) FROM "decisions-{partition}"' for partition in range(DEFAULT_PARTITIONS))
    return sum(database.execute(table).fetchone()[0] for table in tables)


def test_a_new_file_has_the_partitions_of_the_topics() -> None:
    assert {load_topic_specs()[name].partitions for name in ("decisions", "tool-calls")} == {DEFAULT_PARTITIONS}


def test_the_processor_leaves_when_nobody_needs_it(folder: Path) -> None:
    path = folder / "agent.epochfence"

    async def scene() -> None:
        async with connect(address(folder)):
            assert len(processors_of(path)) == 1

    run(scene)
    until(lambda: not processors_of(path), "the end of the processor")
    assert [one.name for one in folder.iterdir()] == ["agent.epochfence"]


def test_a_forked_child_has_no_connection_and_keeps_no_processor(folder: Path) -> None:
    path = folder / "agent.epochfence"
    ends, ended = os.pipe()
    with blocking.connect(address(folder)) as connection, blocking.Planner(connection) as planner:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                os.close(ended)
                with pytest.raises(MisplacedError):
                    planner.run(nothing)
                os.read(ends, 1)  # it lives on when its parent has closed the connection
                status = 0
            finally:
                os._exit(status)
        assert isinstance(planner.run(nothing, timeout_ms=60_000), Committed)
    until(lambda: not processors_of(path), "the end of the processor")
    os.close(ended)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    os.close(ends)


def test_a_processor_whose_client_ended_during_the_start_serves_the_next_one(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = folder / "agent.epochfence"
    monkeypatch.setattr(
        processor_launcher, "read_startup_report", lambda pipe, timeout_s: READY
    )  # then it is closed, as by Ctrl-C
    assert start_processor(path, ProcessorOptions.from_settings(Settings()))
    until(lambda: fetch_processor_pid(path), "the processor")
    end_processors(path)
    assert [one.name for one in folder.iterdir()] == ["agent.epochfence"]


def test_a_processor_that_cannot_say_that_it_is_ready_leaves_nothing_behind(folder: Path) -> None:
    path = folder / "agent.epochfence"

    def announce(line: str) -> None:
        raise BrokenPipeError

    with pytest.raises(BrokenPipeError):
        run_in_foreground(path, Settings(), announce, lambda: False)
    assert [one.name for one in folder.iterdir()] == ["agent.epochfence"]


def test_a_processor_that_stands_still_is_waited_for(folder: Path) -> None:
    path = folder / "agent.epochfence"

    async def scene() -> None:
        async with (
            connect(address(folder)) as connection,
            Planner(connection, answer_timeout_ms=500, compensated_elsewhere=True) as planner,
        ):
            (processor,) = processors_of(path)
            os.kill(processor, signal.SIGSTOP)
            assert isinstance(await planner.run(nothing, call_id="7"), Unknown)
            os.kill(processor, signal.SIGCONT)
            async with asyncio.timeout(60):
                while not isinstance(await planner.run(nothing, call_id="7", timeout_ms=60_000), Committed):
                    pass
            assert processors_of(path) == [processor]

    run(scene)
    assert proof_of(path).counts["calls"] == 1
