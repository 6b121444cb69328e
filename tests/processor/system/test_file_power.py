"""A power cut, acted out on a log in a file: whatever the processor has said is there when the machine comes back.

What the processor writes and syncs is noted, and so is what it says to its clients. The file is then put together as a
disk may have it at a moment: with all that was synced, and of the rest nothing, some writes, or parts of them.
"""

import asyncio
import os
import random
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from epochfence.clients import Committed, Planner, connect
from epochfence.clients.connections.interface import Appended
from epochfence.clients.function_runner import ToolRun
from epochfence.engine.file.decider import Decider
from epochfence.log.file import messages
from epochfence.log.file.database import LogFile
from epochfence.log.file.messages import AppendAck, DecisionRecord, MessageParser
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event
from tests.chaos.preloaded import compiled
from tests.support.logs.file_log import address, end_processors, proof_of, run
from tests.support.processes.verbs import environment

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs Linux")

CUTS = int(os.environ.get("EPOCHFENCE_TEST_POWER_CUTS", "30"))
SECTOR = 512
PROGRAM = """
from epochfence.cli.main import main
from epochfence.log.file import database
database._WAL_PAGES = 60  # so that it goes into the file while we look
main()
"""
CARELESS = """
from epochfence.cli.main import main
from epochfence.log.file.database import LogFile
create = LogFile._initialize
def create_carelessly(log, *arguments):
    create(log, *arguments)
    log._db.execute("PRAGMA synchronous = NORMAL")
LogFile._initialize = create_carelessly
main()
"""


class Note(NamedTuple):
    """What the processor did: see tests/chaos/traced_disk.c."""

    what: str
    file: str
    at: int
    data: bytes


async def nothing(run: ToolRun) -> bytes:
    return b"done"


def notes_of_a_run(folder: Path, program: str = PROGRAM) -> list[Note]:
    """Calls are made, some at once, and the processor ends."""
    library = compiled("traced_disk", folder)
    kept = {**environment(), "LD_PRELOAD": str(library), "TRACED_DISK": str(folder / "notes")}
    command = [sys.executable, "-c", program, "run", "--log", address(folder)]

    async def scene() -> None:
        async with (
            connect(address(folder)) as connection,
            Planner(connection, answer_timeout_ms=60_000, compensated_elsewhere=True) as planner,
        ):
            for _ in range(12):
                outcomes = await asyncio.gather(*(planner.run(nothing, b"x" * 2_000) for _ in range(3)))
                assert all(isinstance(outcome, Committed) for outcome in outcomes)

    with subprocess.Popen(command, env=kept, stdout=subprocess.PIPE) as processor:
        assert processor.stdout is not None
        assert processor.stdout.readline().startswith(b"ready")
        run(scene)
        processor.send_signal(signal.SIGTERM)
    return list(_read(folder / "notes"))


def _read(path: Path) -> Iterator[Note]:
    held, start = path.read_bytes(), 0
    while start < len(held):
        what, file, at, length = struct.unpack_from("=ccqq", held, start)
        start += 18
        yield Note(what.decode(), file.decode(), at, held[start : start + length])
        start += length


def on_disk(notes: list[Note], file: str, dice: random.Random) -> bytes:
    """A file as it may be after a cut; empty is as good as not there."""
    synced = max((i for i, note in enumerate(notes) if note.what == "s" and note.file == file), default=-1)
    folder_synced = max((i for i, note in enumerate(notes) if note.what == "e"), default=-1)
    chance, held = dice.choice((0.0, 0.5, 1.0)), bytearray()
    for i, note in enumerate(notes):
        if note.file != file or note.what not in "wtd":
            continue
        if i > (folder_synced if note.what == "d" else synced) and dice.random() >= chance:
            continue
        if note.what in "td":
            del held[note.at :]
            continue
        torn = i > synced and dice.random() < 0.3
        data = note.data[: dice.randrange(0, len(note.data) + 1, SECTOR)] if torn else note.data
        held.extend(bytes(max(0, note.at + len(data) - len(held))))
        held[note.at : note.at + len(data)] = data
    return bytes(held)


def test_acknowledged_decisions_survive_a_power_cut(tmp_path: Path) -> None:
    notes = notes_of_a_run(tmp_path)
    assert {(note.what, note.file) for note in notes} >= {("w", "f"), ("w", "l"), ("s", "f"), ("s", "l")}
    assert sum(note.what == "p" for note in notes) > 24
    cut_and_look(notes, tmp_path)


def test_unsynced_decisions_of_a_killed_processor_are_synced_before_a_client_sees_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next processor finds it in the file, and so do clients. It is in the memory of the machine only."""
    once = tmp_path / "once"
    once.touch()
    # For the processors that the client starts.
    monkeypatch.setenv("LD_PRELOAD", str(compiled("traced_disk", tmp_path)))
    monkeypatch.setenv("TRACED_DISK", str(tmp_path / "notes"))
    monkeypatch.setenv("KILL_ONCE", str(once))

    async def scene() -> None:
        async with (
            connect(address(tmp_path)) as connection,
            Planner(connection, answer_timeout_ms=60_000, compensated_elsewhere=True) as planner,
        ):
            append = connection.append

            async def noted(event: Event) -> Appended:
                """What a client believes to be in the log is a promise too."""
                place = await append(event)
                said = messages.encode_ack(AppendAck(0, place.partition, place.offset))
                with (tmp_path / "notes").open("ab", buffering=0) as notes:
                    notes.write(struct.pack("=ccqq", b"p", b"f", 0, len(said)) + said)
                return place

            monkeypatch.setattr(connection, "append", noted)
            while once.exists():
                assert isinstance(await planner.run(nothing, timeout_ms=60_000), Committed)

    run(scene)
    end_processors(tmp_path / "agent.epochfence")
    monkeypatch.delenv("LD_PRELOAD")
    cut_and_look(list(_read(tmp_path / "notes")), tmp_path)


def test_this_would_find_a_loss(tmp_path: Path) -> None:
    notes = notes_of_a_run(tmp_path, CARELESS)
    with pytest.raises(AssertionError, match="seed"):
        cut_and_look(notes, tmp_path)


def cut_and_look(notes: list[Note], folder: Path) -> None:
    """Cut the power at any moment, a fifth of them before the first word of the processor, and let another begin."""
    spoken = next(i for i, note in enumerate(notes) if note.what == "p")
    for seed in range(CUTS):
        dice = random.Random(seed)
        cut = dice.randrange(spoken) if seed % 5 == 0 else dice.randrange(spoken + 1, len(notes))
        after = folder / f"after-{seed}" / "agent.epochfence"
        after.parent.mkdir()
        for file, end in (("f", ""), ("l", "-wal"), ("j", "-journal")):
            after.with_name(after.name + end).write_bytes(on_disk(notes[:cut], file, dice))
        Decider(after, "epochfence.", Parameters(), None).close()
        refuse_loss(after, [note.data for note in notes[:cut] if note.what == "p"], f"seed {seed}")
        proof = proof_of(after)
        assert proof.holds, (seed, proof.findings)
        assert proof.undecided == 0


def refuse_loss(path: Path, said: list[bytes], where: str) -> None:
    """Raise AssertionError where the file lacks anything that the processor has said."""
    arrived = MessageParser()
    with LogFile(path) as log:
        for message in arrived.feed(b"".join(said)):
            if isinstance(message, DecisionRecord):
                rows = list(log.read_rows("decisions", message.partition, message.offset, message.offset + 1))
                assert rows == [message[1:]], where
            elif isinstance(message, AppendAck):
                ends = [log.end_offset(topic, message.partition) for topic in ("tool-calls", "results")]
                assert max(ends) > message.offset, where
