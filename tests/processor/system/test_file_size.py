"""A log in a file is small, gives back the bytes that it took, and a file of 0.2.0 can be migrated."""

import asyncio
import random
import sqlite3
import subprocess
import sys
import zlib
from contextlib import closing
from functools import partial

import pytest

from epochfence.clients import Planner, connect
from epochfence.errors import LogError, UsageError
from epochfence.log.file import packs, records
from epochfence.log.file.database import DEFAULT_PARTITIONS, LogFile
from epochfence.log.file.options import ProcessorOptions
from epochfence.operations.compaction import compact, exclusive_access
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.settings import load_settings
from tests.releases.earlier_version import VERSION_0_2_0, environment_of, unpack_commit
from tests.support.logs.file_clock import DAY_MS, FastLog, records_of
from tests.support.logs.file_log import address, end_processors, proof_of
from tests.support.processes.verbs import run_verb

OLD_AGENT = """
import asyncio, random, sys
from epochfence.clients import Planner, connect

async def pay(run):
    return random.Random(run.call_id).randbytes(20_000)

async def main():
    async with connect(sys.argv[1]) as log, Planner(log, answer_timeout_ms=60_000) as planner:
        for number in range(80):
            await planner.run(pay, random.Random(number).randbytes(5_000), call_id=f"pay-{number}", timeout_ms=60_000)

asyncio.run(main())
"""


@pytest.fixture
def path(tmp_path):
    yield tmp_path / "agent.epochfence"
    end_processors(tmp_path / "agent.epochfence")


@pytest.mark.parametrize(
    ("arguments", "answer", "at_once", "calls"), [(20, 20, 8, 320), (500, 2_000, 50, 200), (90_000, 60_000, 2, 12)]
)
def test_a_call_takes_a_kilobyte_and_a_fifth_more_than_its_bodies(path, monkeypatch, arguments, answer, at_once, calls):
    monkeypatch.setattr(records, "PACK_BYTES", 32 << 10)  # so that few calls outweigh the loose records
    sizes = []
    with FastLog(path) as log:
        for half in "ab":
            for first in range(0, calls, at_once):
                log.calls([f"step/{half}/{first + one}" for one in range(at_once)], arguments, answer)
            with closing(sqlite3.connect(path)) as database:
                pages, free = (database.execute(f"PRAGMA {one}_count").fetchone()[0] for one in ("page", "freelist"))
            sizes.append((pages - free) * 4096)
    assert (sizes[1] - sizes[0]) / calls <= 1_000 + 1.2 * (arguments + answer)
    assert proof_of(path).holds


@pytest.mark.parametrize("seed", range(20))
def test_a_pack_gives_back_any_bytes(seed):
    chance = random.Random(seed)
    bodies = [chance.randbytes(chance.choice([0, 9, 700])) * chance.choice([1, 1, 9]) for _ in range(6)]

    def rows():
        return [
            (
                offset,
                chance.randrange(-5, 1 << 50),
                chance.choice([None, b"", b"a", b"a"]),
                chance.choice([None, *(chance.randbytes(chance.randrange(9)) + one + b"\0" for one in bodies)]),
            )
            for offset in sorted(chance.sample(range(1_000), 40))
        ]

    inputs, decisions = [rows(), rows()], rows()
    data = packs.encode_pack(decisions, packs.find_backrefs(decisions, inputs))
    events = {(input, row[0]): row[3] for input, found in enumerate(inputs) for row in found}
    decode = partial(packs.decode_pack, zlib.decompress(data), lambda loan: events[loan.topic_index, loan.offset])
    assert decode() == decisions
    for row in decisions:
        assert decode(only_offset=row[0]) == [row]


@pytest.mark.parametrize("skipped", [1, 32])
def test_packed_records_are_found_like_loose_ones(path, monkeypatch, skipped):
    monkeypatch.setattr(records, "_SKIP_BATCH_SIZE", skipped)
    with monkeypatch.context() as while_writing, FastLog(path) as log:
        while_writing.setattr(records, "PACK_BYTES", 1 << 30)  # so that every record stays loose
        for number in range(20):
            log.calls([f"{number}/{one}" for one in range(10)], 2_000, 3_000)

    def answers():
        with LogFile(path) as file:
            some = list(file.read_rows("tool-calls", 1, 0, 1 << 62))[3::11]
            return records_of(path), [
                (
                    list(file.read_newest_first("decisions", 1, key)),
                    list(file.read_by_keys("results", 1, 2, 40, [key, b"other"])),
                    list(file.read_containing("decisions", 1, 0, 999, [value[500:520]])),
                    list(file.read_containing("tool-calls", 1, 0, 999, [value[500:520]])),
                    file.find_offset("tool-calls", 1, 0, key, value),
                    file.find_offset_by_time("decisions", 1, time_ms),
                    [list(file.read_rows("decisions", 1, one, one + 1)) for one in range(offset, offset + 30, 5)],
                    list(file.read_rows("decisions", 1, offset, offset + 60)),
                )
                for offset, time_ms, key, value in some
            ]

    loose = answers()
    sizes = compact(path)
    assert sizes.after < 0.65 * sizes.before
    assert answers() == loose


def test_a_damaged_pack_is_an_error(path):
    with FastLog(path) as log:
        log.calls([str(number) for number in range(40)], 30_000)
    with closing(sqlite3.connect(path)) as database, database:
        assert database.execute('UPDATE "tool-calls-0-packs" SET data = substr(data, 1, 900)').rowcount
    with pytest.raises(LogError, match=r"is damaged \(tool-calls\[0\] cannot be read"):
        proof_of(path)


def test_compact_refuses_a_log_in_use_and_creates_none(path):
    with pytest.raises(UsageError, match="there is no log"):
        compact(path)
    with FastLog(path), exclusive_access(path), pytest.raises(UsageError, match="stop the programs"):
        compact(path)


def test_a_file_of_the_released_version_is_migrated(path, tmp_path):
    released = environment_of(unpack_commit(VERSION_0_2_0, tmp_path / "released"))

    def old(*words):
        return subprocess.run([sys.executable, *words], env=released, capture_output=True, text=True, check=False)

    assert old("-c", OLD_AGENT, address(tmp_path)).returncode == 0
    end_processors(path)
    before, size = records_of(path), path.stat().st_size
    assert sum(len(before["decisions", number]) for number in range(DEFAULT_PARTITIONS)) == 160
    with closing(sqlite3.connect(path)) as old_reader:
        assert run_verb("compact", "--log", address(tmp_path)).returncode == 0
        with pytest.raises(sqlite3.OperationalError, match="no such column"):
            old_reader.execute('SELECT "offset", timestamp_ms, "key", value FROM "decisions-0"')
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("PRAGMA auto_vacuum").fetchone() == (2,), "an archive could not shorten the file"
    assert records_of(path) == before
    assert path.stat().st_size < 0.65 * size
    assert "was written by a newer epochfence" in old("-c", OLD_AGENT, address(tmp_path)).stderr

    async def repeat():
        async with connect(address(tmp_path)) as log, Planner(log, answer_timeout_ms=60_000) as planner:
            return await planner.resume("pay-0")

    assert asyncio.run(repeat()).payload == random.Random("pay-0").randbytes(20_000)
    assert proof_of(path).holds


@pytest.mark.parametrize(
    ("setting", "decided"),
    [({}, (Verdict.REJECT, Reason.DUPLICATE)), ({"retention_ms": DAY_MS}, (Verdict.OPEN, Reason.NONE))],
)
def test_a_file_remembers_a_call_unless_a_retention_is_set(path, setting, decided):
    with FastLog(path, 400, ProcessorOptions.from_settings(load_settings(**setting)).parameters) as log:
        log.calls(["payment"])
        log.now_ms += 400 * DAY_MS
        log.calls([str(number) for number in range(20)])
        [again] = log.send(log.tool_call("payment", b""))
    assert (again.verdict, again.reason) == decided
