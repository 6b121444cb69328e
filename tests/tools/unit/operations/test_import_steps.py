"""An import repeats every pattern of gaps, and an export says where it can be imported."""

import json
from itertools import compress, product

import pytest

from epochfence.audit.export import export
from epochfence.audit.live_sources import FileSource
from epochfence.audit.verification.verifier import prove
from epochfence.engine import startup_recovery
from epochfence.errors import UsageError
from epochfence.log.interface import LogRecord
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_file import import_to_file
from epochfence.operations.importing.writer import WriteMode, plan_write_steps
from epochfence.wire.codec import CHECKPOINT_KEY, NoLookup, encode_body
from epochfence.wire.schemas import load_schema
from tests.support.logs.builders import call, result
from tests.support.logs.memory_archive import MemoryArchive
from tests.support.processes.audit_verb import run_audit


def test_every_record_gets_its_offset():
    for present in product((0, 1), repeat=9):
        records = [LogRecord(offset, 5, b"k", b"v") for offset in compress(range(9), present)]
        partition = []
        for mode, record, offsets in plan_write_steps(records, 0):
            assert offsets.start == len(partition)
            partition += [None if mode is WriteMode.ABORTED else record] * len(offsets)
            partition += [] if mode is WriteMode.NON_TRANSACTIONAL else [None]
        assert [record._replace(offset=at) for at, record in enumerate(partition) if record] == records


class OneRegisteredSchema:
    def by_fingerprint(self, fingerprint):
        return None

    def by_registry_id(self, schema_id):
        return json.dumps(load_schema("result"))


def log_with_a_registry():
    archive = MemoryArchive(lookup=OneRegisteredSchema())
    archive.say(call(), call())
    archive.say(b"\0\0\0\0\5" + encode_body("result", result(1)))
    return archive


def test_a_file_takes_events_that_need_a_registry(tmp_path):
    export(log_with_a_registry(), tmp_path / "backup")
    import_to_file(ImportSource(tmp_path / "backup", "m.", lambda words: None), tmp_path / "log")
    proof = prove(FileSource(tmp_path / "log"), at_rest=True)
    assert (proof.findings, proof.unverified, proof.refolded) == ([], [], 3)
    assert export(FileSource(tmp_path / "log"), tmp_path / "again").registry_schemas.keys() == {"5"}


@pytest.mark.parametrize(
    ("change", "options", "why"),
    [
        (lambda archive: archive.topics["m.tool-calls"].pop(0), (), "oldest events are deleted"),
        (lambda archive: archive.topics["m.epoch-table"].clear(), (), "no checkpoint"),
        (lambda archive: setattr(archive, "lookup", NoLookup()), (), "schema_registry_url"),
        (lambda archive: None, ("--partition", "0", "--to-offset", "1"), "last decisions"),
    ],
)
def test_export_says_at_once_that_import_will_refuse(change, options, why, tmp_path, monkeypatch, capfd):
    archive = log_with_a_registry()
    change(archive)
    said = run_audit(monkeypatch, capfd, archive, "export", str(tmp_path), *options).err
    assert "cannot be imported" in said
    assert why in said
    with pytest.raises(UsageError, match="not a complete export"):
        ImportSource(tmp_path, "m.", lambda words: None)


def test_an_export_whose_table_had_lost_a_call_is_imported_with_that_call(tmp_path):
    archive = MemoryArchive()
    archive.say(call(), call(call_id="8"))
    archive.say(result(1))
    archive.topics["m.epoch-table"] = [row for row in archive.topics["m.epoch-table"] if row.key != b"7"]
    export(archive, tmp_path / "backup")
    import_to_file(ImportSource(tmp_path / "backup", "m.", lambda words: None), tmp_path / "log")
    restored = FileSource(tmp_path / "log")
    history = restored.partition(0)
    assert b"7" in [row.key for row in history.read("m.epoch-table", *history.bounds("m.epoch-table"))]
    assert prove(restored, at_rest=False).findings == []


def test_a_table_that_is_behind_costs_no_second_replay(tmp_path, monkeypatch):
    archive = MemoryArchive()
    archive.say(call(), call(call_id="8"))
    old_table = archive.topics["m.epoch-table"].copy()
    archive.say(result(1, call_id="8", incarnation=1))
    archive.say(result(1))
    archive.topics["m.epoch-table"] = old_table
    export(archive, tmp_path / "backup")
    monkeypatch.delattr(startup_recovery, "TableReplayer")
    import_to_file(ImportSource(tmp_path / "backup", "m.", lambda words: None), tmp_path / "log")
    restored = FileSource(tmp_path / "log")
    history = restored.partition(0)
    keys = [row.key for row in history.read("m.epoch-table", *history.bounds("m.epoch-table"))]
    assert keys == [b"8", b"7", CHECKPOINT_KEY]
    proof = prove(restored, at_rest=True)
    assert (proof.findings, proof.table_calls) == ([], 2)
