"""Slots of the first version and of this one take partitions over from one another, while a cluster is upgraded."""

from __future__ import annotations

import io
import json
import pickle
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import fastavro
import pytest

from epochfence.audit.verification.verifier import prove
from epochfence.log.interface import LogRecord
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.codec import SINGLE_OBJECT_MAGIC, get_frame
from epochfence.wire.data_files import read_schema_text, schema_names
from epochfence.wire.fingerprint import fingerprint
from tests.releases.earlier_version import environment_of, unpack
from tests.support.independent.checker import check_log
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import DECISIONS, TABLE, MemoryArchive
from tests.support.processes.verbs import ROOT


@pytest.fixture(scope="module")
def first_version(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Its package, unpacked."""
    return unpack(tmp_path_factory.mktemp("first"))


def without_headers(record: LogRecord) -> tuple[object, ...]:
    """A value carries its header in a subclass of bytes, which the first version could not unpickle."""
    return *record[:3], None if record.value is None else bytes(record.value)


def taken_over_by(
    version: Path,
    archive: MemoryArchive,
    call_id: str,
    epoch: int,
    tmp_path: Path,
    schemas: dict[bytes, str] | None = None,
) -> str:
    """What a slot of that version says; nothing where it has decided a timeout. `schemas`: what is registered."""
    path = tmp_path / "log"
    topics = {name: list(map(without_headers, records)) for name, records in archive.topics.items()}
    told = {"topics": topics, "facts": tuple(archive.facts), "now_ms": archive.now_ms, "schemas": schemas or {}}
    path.write_bytes(pickle.dumps(told))
    command = [
        sys.executable,
        str(ROOT / "tests" / "releases" / "first_version.py"),
        str(path),
        call_id,
        str(epoch),
    ]
    run = subprocess.run(command, capture_output=True, text=True, env=environment_of(version), check=False)
    written = pickle.loads(path.read_bytes())["topics"]  # by the script, which wrote what it was given
    archive.topics = {name: [LogRecord(*record) for record in records] for name, records in written.items()}
    return run.stderr


@pytest.mark.parametrize("with_table", [True, False])
def test_while_rules_1_are_held_slots_of_both_versions_go_on_where_the_other_stopped(
    with_table: bool, first_version: Path, tmp_path: Path
) -> None:
    archive = MemoryArchive(Parameters(rules_version=1))
    archive.say(call(occurred_at_ms=archive.now_ms), timeout(1))
    archive.say(compensation(2), result(1))
    schemas = {get_frame(name)[2:]: read_schema_text(name) for name in schema_names()}
    for epoch in (1, 2):
        archive.say(call(call_id="8", occurred_at_ms=archive.now_ms))
        if not with_table:
            archive.topics[TABLE].clear()
        assert taken_over_by(first_version, archive, "8", epoch, tmp_path, schemas) == ""
        archive.restart(Parameters(rules_version=1))
    archive.restart()
    archive.say(timeout(3, Cause.CANCELLED, call_id="8"))
    assert [decision.rules_version for decision in archive.decisions()] == [1] * 8 + [4]
    assert prove(archive).complete
    report = check_log(archive.as_checked())
    assert report.ok, str(report)


def test_the_first_version_refuses_a_partition_under_newer_rules_and_its_words_name_them(
    first_version: Path, tmp_path: Path
) -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms))
    schemas = {get_frame(name)[2:]: read_schema_text(name) for name in schema_names()}
    said = taken_over_by(first_version, archive, "7", 1, tmp_path, schemas)
    assert f"and had {archive.facts.decisions_topic_id} under rules 4;" in said
    assert len(archive.topics[DECISIONS]) == 1


def test_a_call_whose_schema_lacks_orphans_is_decided_alike_by_both_versions(
    first_version: Path, tmp_path: Path
) -> None:
    schema = json.loads(read_schema_text("tool_call"))
    schema["fields"] = [field for field in schema["fields"] if field["name"] != "orphans"]
    schemas = {fingerprint(schema): json.dumps(schema)}
    archive = MemoryArchive(Parameters(rules_version=1), Mock(by_fingerprint=schemas.get))
    value = io.BytesIO(SINGLE_OBJECT_MAGIC + fingerprint(schema))
    value.seek(0, io.SEEK_END)
    fields = {"event_id": "e", "call_id": "7", "tool": "book", "timeout_ms": 1000, "source": "planner"}
    fastavro.schemaless_writer(value, schema, fields | {"occurred_at_ms": archive.now_ms})
    archive.say(value.getvalue(), topic="tool-calls")
    archive.say(timeout(1), compensation(2), result(1))
    assert archive.decisions()[-1].dispatch is None  # as with REPORT

    archive.topics[TABLE].clear()  # so that the next slot replays the call
    assert taken_over_by(first_version, archive, "7", 2, tmp_path, schemas) == ""
    archive.restart()
    assert prove(archive).complete
