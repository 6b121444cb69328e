"""What the audit says of a log in memory, damaged or sound, it says of the same log in a file."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from epochfence.audit.live_sources import FileSource
from epochfence.audit.verification.findings import FindingKind
from epochfence.audit.verification.verifier import prove
from epochfence.engine.file.table import parse_table_row
from epochfence.errors import LogError, UsageError
from epochfence.log.file import database
from epochfence.log.file.database import LogFile
from epochfence.log.interface import Bounds, LogRecord
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.logs.memory_archive import DECISIONS, NAMES, PREFIX, TABLE, MemoryArchive, asked_about
from tests.tools.property import test_audit_damage as damages


def as_file(archive: MemoryArchive, path: Path) -> FileSource:
    """The same topics in a file of one partition."""
    decoder = OutputDecoder(archive.lookup)
    with LogFile(path, writable=True, prefix=PREFIX) as log, log.transaction():
        ids = dict(zip(INPUT_TOPICS, archive.facts.input_topic_ids, strict=True))
        for topic, topic_id in (ids | {"decisions": archive.facts.decisions_topic_id}).items():
            log._db.execute("UPDATE topics SET id = ? WHERE name = ?", (topic_id, topic))
        for name in (*NAMES, DECISIONS):
            log.append(name.removeprefix(PREFIX), 0, [tuple(record) for record in archive.topics[name]])  # type: ignore[misc]
        for _, timestamp_ms, key, value in archive.topics[TABLE]:
            assert key is not None
            rows, gone = ([parse_table_row(key, value, decoder)], []) if value is not None else ([], [key])
            log.write_table(0, timestamp_ms, rows, gone)
    return FileSource(path)


@pytest.fixture(autouse=True)
def _one_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "DEFAULT_PARTITIONS", 1)
    # A file has no beginning that could have been deleted.
    monkeypatch.setattr(MemoryArchive, "bounds", lambda archive, topic: Bounds(0, _end(archive.topics[topic])))


def _end(records: list[LogRecord]) -> int:
    return records[-1].offset + 1 if records else 0


def test_a_sound_log(tmp_path: Path) -> None:
    for number, archive in enumerate((damages.SOUND, asked_about(), MemoryArchive())):
        found = prove(as_file(archive, tmp_path / str(number)))
        assert found.to_json() == prove(archive).to_json()


@pytest.mark.rotating(one_in=3, each="damage")
@pytest.mark.parametrize("damage", ["flip", "drop", "swap", "shorten", "rekey", "cut"])
@pytest.mark.parametrize("topic", [DECISIONS, *NAMES])
def test_a_damaged_log(topic: str, damage: str, tmp_path: Path) -> None:
    compared = 0
    for seed in range(6):
        archive = damages._damaged(topic, getattr(damages, f"_{damage}"), seed)
        if archive is None:
            continue
        try:
            expected = prove(archive, at_rest=False).to_json()
        except UsageError:  # a flipped bit made its rules newer than ours
            continue
        assert prove(as_file(archive, tmp_path / str(seed)), at_rest=False).to_json() == expected
        compared += 1
    assert compared


@pytest.mark.parametrize("column", ["key", "value"])
def test_text_that_was_written_into_a_decision_by_hand_is_a_finding(column: str, tmp_path: Path) -> None:
    source = as_file(damages.SOUND, tmp_path / "log")
    with closing(sqlite3.connect(source.path, isolation_level=None)) as db:
        db.execute(f"""UPDATE "decisions-0" SET "{column}" = 'edited' WHERE "offset" = 1""")
    assert prove(source).findings_by_kind[FindingKind.NOT_A_DECISION] == 1


def test_a_record_cannot_be_there_twice(tmp_path: Path) -> None:
    archive = damages._damaged(DECISIONS, damages._double, 0)
    assert archive is not None
    with pytest.raises(LogError, match="damaged"):
        as_file(archive, tmp_path / "log")
