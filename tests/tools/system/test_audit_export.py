"""`epochfence audit export`, and the verbs that read its files: nothing is lost, and nothing damaged is believed."""

from __future__ import annotations

import hashlib
import io
import json
import shutil
import signal
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import avro.datafile
import avro.io
import fastavro
import pytest
from rich.cells import cell_len

from epochfence.audit import export_files
from epochfence.audit.archive import Extent
from epochfence.audit.export import export
from epochfence.audit.export_manifest import RequestedRange
from epochfence.audit.export_source import ExportSource
from epochfence.audit.verification.verifier import create_proof, prove, verify_in_parallel
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.interface import Bounds, LogRecord
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Chain, Decision
from epochfence.wire.codec import SINGLE_OBJECT_MAGIC, NoLookup, OutputDecoder, encode_event
from epochfence.wire.fingerprint import fingerprint
from epochfence.wire.schemas import load_schema
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.export_damage import change_manifest, rewrite
from tests.support.logs.generated_log import GeneratedArchive
from tests.support.logs.memory_archive import DECISIONS, NAMES, SCHEMAS, TABLE, MemoryArchive
from tests.support.processes.audit_verb import Said, run_audit
from tests.support.processes.verbs import on_a_terminal

ALL_TOPICS = (*NAMES, DECISIONS, TABLE, SCHEMAS)


class Registry:
    """One schema under the id 7, and one under a fingerprint: a writer with a field more."""

    def __init__(self) -> None:
        schema = load_schema("result")
        self.schema = {**schema, "fields": [*schema["fields"], {"name": "more", "type": "string", "default": ""}]}

    def by_registry_id(self, schema_id: int) -> str | None:
        return json.dumps(self.schema) if schema_id == 7 else None

    def by_fingerprint(self, fingerprint_: bytes) -> str | None:
        return json.dumps(self.schema) if fingerprint_ == fingerprint(self.schema) else None

    def body(self, **more: Any) -> bytes:
        """As that writer encodes a success."""
        buffer = io.BytesIO()
        said = {field.name: getattr(result(1, **more), field.name) for field in fields(result(1))}
        fastavro.schemaless_writer(buffer, self.schema, {**said, "outcome": "SUCCESS", "more": "x"})
        return buffer.getvalue()


def odd_log() -> tuple[MemoryArchive, Registry]:
    """A log in whose inputs lie all kinds of bytes."""
    registry = Registry()
    archive = MemoryArchive(lookup=registry)
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(b"\0\0\0\0\7" + registry.body(execution_id="by id"))
    archive.say(SINGLE_OBJECT_MAGIC + fingerprint(registry.schema) + registry.body(execution_id="by fingerprint"))
    archive.topics[SCHEMAS].append(
        LogRecord(99, 0, fingerprint(registry.schema).hex().encode(), json.dumps(registry.schema).encode())
    )
    right = encode_event(result(1, execution_id="r"))
    archive.say(right[:10] + right[10:].replace(b"\2a", b"\x82\0a", 1))  # a length in more bytes than it needs
    archive.say(right + b"\0", b"", b"no avro", b"\xc3\x01", right[:-1])
    archive.say(timeout(1), compensation(2))
    return archive, registry


def records_of(archive: Any, topic: str) -> list[LogRecord]:
    history = archive.partition(0)
    return list(history.read(topic, *history.bounds(topic)))


def test_every_record_comes_back_byte_for_byte(tmp_path: Path) -> None:
    archive, _ = odd_log()
    archive.topics[NAMES[2]] += [LogRecord(50, 5, None, None), LogRecord(60, 6, b"", b"")]
    export(archive, tmp_path / "x")
    files = ExportSource(tmp_path / "x")
    for topic in ALL_TOPICS:
        assert records_of(files, topic) == records_of(archive, topic)
        assert files.partition(0).bounds(topic) == archive.bounds(topic)
    assert files.facts == archive.facts


@pytest.mark.parametrize("rules_version", [1, 2, 3, 4])
def test_the_manifest_names_the_rules_of_the_decisions(rules_version: int, tmp_path: Path) -> None:
    archive = MemoryArchive(parameters=Parameters(rules_version=rules_version))
    archive.say(call(occurred_at_ms=archive.now_ms))
    export(archive, tmp_path / "x")
    assert json.loads((tmp_path / "x" / "manifest.json").read_text())["rules_version"] == rules_version


def test_values_of_other_writers_are_decoded_beside_their_own_bytes(tmp_path: Path) -> None:
    archive, _ = odd_log()
    export(archive, tmp_path / "x")
    with (tmp_path / "x" / "results" / "0.avro").open("rb") as file:
        shown = list(fastavro.reader(file))
    assert [(one["raw"] is None, one["value"] and one["value"]["execution_id"]) for one in shown] == [
        (False, "by id"),
        (False, "by fingerprint"),
        (False, "r"),
        *[(False, None)] * 5,
    ]
    with (tmp_path / "x" / "decisions" / "0.avro").open("rb") as file:
        assert all(one["raw"] is None for one in fastavro.reader(file))


def test_an_export_has_the_schemas_of_the_registry(tmp_path: Path) -> None:
    archive, registry = odd_log()
    export(archive, tmp_path / "x")
    files = ExportSource(tmp_path / "x")
    assert json.loads(files.lookup.by_registry_id(7) or "") == registry.schema
    assert files.lookup.by_registry_id(8) is None
    assert json.loads(files.lookup.by_fingerprint(fingerprint(registry.schema)) or "") == registry.schema
    assert files.lookup.by_fingerprint(bytes(8)) is None
    assert prove(files) == prove(archive)
    assert prove(files).holds


@pytest.mark.parametrize("topic", [*NAMES, DECISIONS, TABLE, SCHEMAS])
def test_avro_libraries_read_the_files(topic: str, tmp_path: Path) -> None:
    archive = GeneratedArchive(2, 400)
    export(archive, tmp_path / "x")
    path = tmp_path / "x" / topic.removeprefix("m.") / "0.avro"
    with path.open("rb") as file:
        by_fastavro = list(fastavro.reader(file))
    with avro.datafile.DataFileReader(path.open("rb"), avro.io.DatumReader()) as reader:
        by_avro = list(reader)
    assert len(by_avro) == len(archive.log.topics[topic])
    assert by_avro == by_fastavro
    for record, shown in zip(archive.log.topics[topic], by_fastavro, strict=True):
        assert (record.offset, record.timestamp_ms, record.key) == (
            shown["offset"],
            shown["timestamp_ms"],
            shown["key"],
        )
    if topic == DECISIONS:
        decided = [OutputDecoder(NoLookup()).decode_decision(record.value) for record in archive.log.topics[topic]]
        assert [(one["value"]["seq"], one["value"]["verdict"]) for one in by_fastavro] == [
            (one.seq, str(one.verdict)) for one in decided
        ]


def test_a_container_is_what_the_library_writes_but_for_its_sync_marker(tmp_path: Path) -> None:
    schema = {"type": "record", "name": "R", "fields": [{"name": "n", "type": "long"}]}
    ours = tmp_path / "ours.avro"
    with ours.open("wb") as file:
        writer = export_files.ContainerWriter(file, schema)
        for _ in range(3):
            writer.append(b"\2")
        written = writer.finish()
    data = ours.read_bytes()
    assert (written.records, written.size_bytes) == (3, len(data))
    assert written.sha256 == hashlib.sha256(data).hexdigest()
    theirs = io.BytesIO()
    fastavro.writer(theirs, schema, [{"n": 1}] * 3, codec="deflate", sync_marker=data[-16:])
    (block,) = fastavro.block_reader(io.BytesIO(data))
    (other,) = fastavro.block_reader(io.BytesIO(theirs.getvalue()))
    assert (block.num_records, block.codec, list(block)) == (other.num_records, other.codec, list(other))


def test_a_long_file_is_read_from_anywhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export_files, "_BLOCK_BYTES", 2_000)
    archive = GeneratedArchive(1, 300)
    export(archive, tmp_path / "x")
    history = ExportSource(tmp_path / "x").partition(0)
    blocks = list(
        export_files.ContainerReader(tmp_path / "x" / "decisions" / "0.avro").read_blocks(0 + _first(tmp_path / "x"))
    )
    assert len(blocks) > 20
    for start, end in [(200, 210), (0, 3), (399, 401), (100, 300), (150, 160), (5, 5), (0, 10**6)]:
        expected = list(archive.read(DECISIONS, start, end))
        assert list(history.read(DECISIONS, start, end)) == expected


def _first(directory: Path) -> int:
    return export_files.ContainerReader(directory / "decisions" / "0.avro").first_block_position


# ---- ranges -----------------------------------------------------------------------------------------------------


def exported(archive: Any, directory: Path, **asked: int) -> ExportSource:
    export(archive, directory, RequestedRange(**asked))
    return ExportSource(directory)


def range_of(files: ExportSource) -> Bounds:
    return files.partition(0).bounds(DECISIONS)


@pytest.mark.parametrize("seed", [1, 2])
def test_wherever_a_range_is_cut_it_is_verified_as_far_as_it_goes(seed: int, tmp_path: Path) -> None:
    archive = GeneratedArchive(seed, 300)
    for number, (start, end) in enumerate(
        [(0, 40), (1, 2), (77, 200), (200, 350), (150, 151), (0, 10**6), (340, 10**6)]
    ):
        files = exported(archive, tmp_path / str(number), partition=0, from_offset=start, to_offset=end)
        proof = prove(files)
        assert proof.findings == []
        assert not proof.complete  # the table stands at the end of the log
        first, last = range_of(files)
        assert first <= start
        assert last >= min(end, archive.bounds(DECISIONS).high_watermark)
        assert proof.counts["decisions"] == proof.counts["inputs"] == len(list(archive.read(DECISIONS, first, last)))
        assert proof.undecided == 0


def test_a_range_begins_and_ends_with_a_transaction(tmp_path: Path) -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms), timeout(1), timeout(1))  # offsets 0 to 2
    archive.say(timeout(1), timeout(1))
    archive.say(timeout(1))
    assert range_of(exported(archive, tmp_path / "a", partition=0, from_offset=1, to_offset=2)) == (0, 3)
    assert range_of(exported(archive, tmp_path / "b", partition=0, from_offset=3, to_offset=5)) == (3, 5)
    assert range_of(exported(archive, tmp_path / "c", partition=0, from_offset=4, to_offset=5)) == (3, 5)
    assert range_of(exported(archive, tmp_path / "d", partition=0, from_offset=5)) == (5, 6)
    assert range_of(exported(archive, tmp_path / "e", partition=0, from_offset=17)) == (6, 6)
    assert prove(ExportSource(tmp_path / "e")).holds


def test_a_range_by_time(tmp_path: Path) -> None:
    archive = MemoryArchive()
    for event in (call(occurred_at_ms=archive.now_ms), timeout(1), compensation(2), result(1)):
        archive.say(event)
    times = [record.timestamp_ms for record in archive.topics[DECISIONS]]
    files = exported(archive, tmp_path / "x", since_ms=times[1], until_ms=times[3])
    assert range_of(files) == (1, 3)
    assert [files.partition(0).bounds(topic) for topic in NAMES] == [(1, 1), (0, 1), (0, 0), (0, 1)]
    later = exported(archive, tmp_path / "y", since_ms=times[3] - 1)
    assert range_of(later) == (3, 4)
    assert [words for words in prove(later).unverified if "m.epoch-table" in words] == []


def test_an_export_with_an_open_end_has_the_undecided_inputs(tmp_path: Path) -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say_undecided(timeout(1))
    assert prove(exported(archive, tmp_path / "x"), at_rest=False).undecided == 1
    assert prove(exported(archive, tmp_path / "y", partition=0, to_offset=1), at_rest=False).undecided == 0


def test_an_export_of_what_an_operator_left_is_verified_like_the_cluster(tmp_path: Path) -> None:
    archive = GeneratedArchive(1, 300)
    archive.begin_at[DECISIONS] = 150
    here, there = prove(archive), prove(exported(archive, tmp_path / "x"))
    assert here == there
    assert "is verified after seq" in there.unverified[0]


class HalfWay(GeneratedArchive):
    """Until its decisions were read once, its high watermarks lie within a transaction, as a live processor's do."""

    whole = False

    def bounds(self, topic: str) -> Bounds:
        bounds = super().bounds(topic)
        if topic == TABLE:
            return Bounds(0, 0)  # it stands at the log's end, and not where it stood then
        if topic == SCHEMAS or self.whole:
            return bounds
        half = self.half
        ends = {decision.input.topic: decision.input.offset + 1 for _, decision in half}
        return bounds._replace(high_watermark=half[-1][0] + 1 if topic == DECISIONS else ends.get(topic, 0))

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        yield from super().read(topic, start, end)
        self.whole = self.whole or topic == DECISIONS

    @cached_property
    def half(self) -> list[tuple[int, Decision]]:
        """The decisions up to the first of a transaction that has two more, and their offsets."""
        records = self.log.topics[DECISIONS]
        decided = [(record.offset, OutputDecoder(NoLookup()).decode_decision(record.value)) for record in records]
        points = [decision.checkpoint for _, decision in decided]
        cut = next(i for i in range(250, len(points)) if points[i - 1] and not points[i] and not points[i + 1])
        return decided[: cut + 1]


def test_a_transaction_that_is_half_way_at_the_high_watermark_is_no_torn_one(tmp_path: Path) -> None:
    assert prove(HalfWay(1, 300), at_rest=False).findings == []
    files = exported(HalfWay(1, 300), tmp_path / "x")
    proof = prove(files, at_rest=False)
    assert proof.findings == []
    assert range_of(files).high_watermark > HalfWay(1, 300).half[-1][0] + 1


class GoesOn(MemoryArchive):
    """Whenever its table has been read, one more event is decided."""

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        yield from list(super().read(topic, start, end))
        if topic == TABLE:
            self.say(timeout(1))


def test_a_table_that_is_older_than_the_decisions_since_the_log_went_on_is_no_damage(tmp_path: Path) -> None:
    archive = GoesOn()
    archive.say(call(occurred_at_ms=archive.now_ms))
    assert prove(archive, at_rest=False).findings == []
    proof = prove(exported(archive, tmp_path / "x"))
    assert (proof.findings, proof.complete, proof.table_calls) == ([], True, 1)


@pytest.mark.parametrize(
    "fields", [{"seq": -1}, {"inputs": ()}, {"chain": Chain(b"", b"")}], ids=lambda fields: next(iter(fields))
)
def test_a_damaged_checkpoint_is_exported_as_evidence_and_no_range_begins_after_it(
    fields: dict[str, Any], tmp_path: Path
) -> None:
    archive = ghost_write()
    point = archive.decisions()[-1].checkpoint
    assert point is not None
    archive.edit(-1, checkpoint=replace(point, **fields))
    assert not prove(exported(archive, tmp_path / "x")).holds
    with pytest.raises(LogError, match=r"m.decisions\[0\]@3: the checkpoint before the range is damaged"):
        exported(archive, tmp_path / "y", partition=0, from_offset=4)


# ---- the verbs --------------------------------------------------------------------------------------------------

Audit = Callable[..., Said]


@pytest.fixture
def audit(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Audit:
    """The verb on files; on an archive, where one is given."""

    def run(*arguments: str | Path, archive: Any = None) -> Said:
        return run_audit(monkeypatch, capfd, archive, *map(str, arguments))

    return run


def ghost_write() -> MemoryArchive:
    archive = MemoryArchive()
    for event in (call(occurred_at_ms=archive.now_ms), timeout(1), compensation(2), result(1, execution_id="r")):
        archive.say(event)
    return archive


def test_export_then_verify_then_timeline(audit: Audit, tmp_path: Path) -> None:
    archive = ghost_write()
    said = audit("export", tmp_path / "x", archive=archive)
    assert (said.code, said.err) == (0, "")
    lines = said.out.splitlines()
    assert lines[0].startswith("4 decisions and 4 inputs of 1 partitions, ")
    verified = audit("verify", "--from", tmp_path / "x")
    assert (verified.code, verified.err) == (0, "")
    assert verified.out == audit("verify", archive=archive).out
    assert lines[2] in verified.out.splitlines()
    told = audit("timeline", "7", "--json", "--from", tmp_path / "x")
    assert told == audit("timeline", "7", "--json", archive=archive)
    assert len(json.loads(told.out)["moments"]) == 4


def test_a_range_is_verified_in_part_and_says_from_where(audit: Audit, tmp_path: Path) -> None:
    options = ("--partition", "0", "--from-offset", "2")
    assert audit("export", tmp_path / "x", *options, archive=ghost_write()).code == 0
    said = audit("verify", "--from", tmp_path / "x")
    assert said.code == 1
    assert said.out.splitlines()[-1] == "VERIFIED IN PART"
    assert "m.decisions[0] is verified after seq 2 only: the decisions before are missing, and 1 calls" in said.err


def test_a_manifest_that_an_editor_has_saved_again(audit: Audit, tmp_path: Path) -> None:
    assert audit("export", tmp_path / "x", archive=ghost_write()).code == 0
    manifest = tmp_path / "x" / "manifest.json"
    text = manifest.read_text("utf-8").replace("\n", "\r\n")
    for encoding in ("utf-8-sig", "utf-16"):
        manifest.write_bytes(text.encode(encoding))
        assert audit("verify", "--from", tmp_path / "x").code == 0


@pytest.mark.parametrize("columns", [80, 40])
def test_on_a_narrow_terminal_no_line_of_words_is_too_long(columns: int, audit: Audit, tmp_path: Path) -> None:
    assert audit("export", tmp_path / "x", archive=ghost_write()).code == 0
    for verb in (["report"], ["timeline", "7"], ["verify"], ["what-if", "--last-writer"]):
        shown = on_a_terminal(columns, "audit", *verb, "--from", str(tmp_path / "x"))
        lines = [line for line in shown.splitlines() if not line.startswith(("  epochfence ", "    epochfence "))]
        too_long = [line for line in lines if cell_len(line) > columns and len(line.split()) > 1]
        assert too_long == [], verb
        assert len(lines) > 5


def test_a_range_in_which_nothing_was_decided_is_said(audit: Audit, tmp_path: Path) -> None:
    said = audit("export", tmp_path / "x", "--since", "2000-01-01T00:00Z", archive=ghost_write())
    assert said.code == 0
    assert said.out.startswith(
        "nothing was decided in this range (asked for: 2000-01-01 00:00:00.000 UTC to the end)\n"
    )
    said = audit("verify", "--from", tmp_path / "x")
    assert said.code == 1
    nothing = "there is no decision to verify"
    assert said.out.splitlines()[-2:] == [nothing, "VERIFIED IN PART"]
    assert said.err.startswith(f"epochfence: {nothing}, but a part could not be verified: ")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--from-offset", "2"), "--from-offset and --to-offset need --partition"),
        (("--partition", "0", "--from-offset", "2", "--to-offset", "2"), "the range is empty"),
        (("--since", "2026-12-01T10:00:00Z", "--until", "2026-12-01T09:00:00Z"), "the range is empty"),
        (("--since", "2026-12-01T10:00:00"), "has no time zone"),
        (("--partition", "1"), "there is no partition 1: there are 0"),
    ],
)
def test_a_range_that_cannot_be(arguments: tuple[str, ...], words: str, audit: Audit, tmp_path: Path) -> None:
    said = audit("export", tmp_path / "x", *arguments, archive=ghost_write())
    assert (said.code, said.out) == (2, "")
    assert words in said.err
    assert not (tmp_path / "x").exists()


def test_nothing_is_written_over(audit: Audit, tmp_path: Path) -> None:
    (tmp_path / "note").write_text("mine")
    said = audit("export", tmp_path, archive=ghost_write())
    assert (said.code, [path.name for path in tmp_path.iterdir()]) == (2, ["note"])
    assert "is not empty" in said.err
    said = audit("export", tmp_path / "note", archive=ghost_write())
    assert (said.code, (tmp_path / "note").read_text()) == (2, "mine")


def test_files_and_a_cluster_at_once(audit: Audit, tmp_path: Path) -> None:
    said = audit("verify", "--from", tmp_path, "--prefix", "x.")
    assert said.code == 2
    assert "--from reads files" in said.err


# ---- bad files --------------------------------------------------------------------------------------------------


def _flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def _change(change: Callable[[dict[str, Any]], object]) -> Callable[[Path], None]:
    return lambda directory: change_manifest(directory, change)


def _no_file(name: str) -> Callable[[Path], None]:
    """Something that is read for ever, or never, where a file should be."""

    def replaced(directory: Path) -> None:
        path = directory / name
        path.unlink()
        path.symlink_to("/dev/null")

    return replaced


def _agreed(damage: Callable[[bytes], bytes]) -> Callable[[Path], None]:
    """Damage the file of the decisions, and let the manifest say that it is so."""

    def damaged(directory: Path) -> None:
        path = directory / "decisions" / "0.avro"
        data = damage(path.read_bytes())
        path.write_bytes(data)
        said = {"size_bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}
        change_manifest(directory, lambda manifest: _entry(manifest, "decisions").update(said))

    return damaged


def _entry(manifest: dict[str, Any], topic: str) -> dict[str, Any]:
    (entry,) = (one for one in manifest["files"] if one["topic"] == topic)
    return entry


def _older_table(directory: Path) -> None:
    """That of an export which was made when one call had been opened, with what its manifest said of the file."""
    older = MemoryArchive()
    older.say(call(occurred_at_ms=older.now_ms))
    export(older, directory.parent / "older")
    shutil.copy(directory.parent / "older" / "epoch-table" / "0.avro", directory / "epoch-table" / "0.avro")
    entry = _entry(json.loads((directory.parent / "older" / "manifest.json").read_text()), "epoch-table")
    change_manifest(directory, lambda manifest: _entry(manifest, "epoch-table").update(entry))


BAD = [
    (
        lambda d: (d / "manifest.json").unlink(),
        2,
        "has no manifest.json, so it is not a finished export",
    ),
    (lambda d: (d / "manifest.json").write_text("{"), 2, "manifest.json is not valid JSON"),
    (lambda d: (d / "manifest.json").write_text("[]"), 2, "is not the manifest of an export"),
    (lambda d: (d / "manifest.json").write_bytes(b"\xff"), 2, "cannot read"),
    (_change(lambda m: m.update(format_version=2)), 2, "format_version 2, but this version reads 1"),
    (_change(lambda m: m.update(rules_version=5)), 2, "under rules_version 5, but this version supports up to 4"),
    (_change(lambda m: m.update(more=1)), 2, "manifest.json is damaged: more"),
    (_change(lambda m: m.update(prefix="../x")), 2, "manifest.json is damaged: prefix"),
    (_change(lambda m: m["files"][0].update(topic="../x")), 2, "manifest.json is damaged: files.0.topic"),
    (_change(lambda m: m["files"].pop(1)), 2, "its partitions, files and topics are inconsistent"),
    (_change(lambda m: _no_partition(m)), 2, "manifest.json is damaged: it names no partition"),
    (lambda d: _flip(d / "schemas" / "0.avro"), 4, "was changed after it was exported"),
    (_change(lambda m: m["partitions"].append(m["partitions"][0])), 2, "are inconsistent"),
    (_change(lambda m: m["topic_ids"].pop("results")), 2, "are inconsistent"),
    (lambda d: (d / "results" / "0.avro").unlink(), 4, "a file of the export is missing"),
    (lambda d: _flip(d / "results" / "0.avro"), 4, "was changed after it was exported"),
    (lambda d: _flip(d / "decisions" / "0.avro"), 4, "was changed after it was exported"),
    (lambda d: (d / "timeouts" / "0.avro").write_bytes(b"x"), 4, "has 1 byte, but the manifest says"),
    (lambda d: rewrite(d, "decisions", lambda records: records.reverse()), 4, "is out of order"),
    (lambda d: rewrite(d, "decisions", lambda records: records.pop()), 4, "HEAD m.decisions[0]: it does not end as"),
    (lambda d: rewrite(d, "results", lambda records: records.pop()), 4, "MISSING_INPUT"),
    (
        _change(lambda m: m["partitions"][0]["ends_at"].update(decisions="0" * 64)),
        4,
        "HEAD m.decisions[0]: it does not end as its export has noted. decisions: logged 0000",
    ),
    (_change(lambda m: m["files"][1].update(records=17)), 4, "records, but the manifest says 17"),
    (_change(lambda m: m["files"][1].update(next_offset=2)), 4, "not in the range that the manifest states"),
    (_change(lambda m: m.update(partition_count=10**12)), 2, "manifest.json is damaged: partition_count"),
    (_change(lambda m: m.update(registry_schemas={"9" * 5000: ""})), 2, "manifest.json is damaged: registry_schemas"),
    (_no_file("manifest.json"), 2, "manifest.json: it is not a regular file"),
    (_no_file("results/0.avro"), 4, "a file of the export is missing: this is not a regular file"),
    (_agreed(lambda data: data[:2000]), 4, "0.avro: its header cannot be read"),
    (_agreed(lambda data: data.replace(b'"record"', b'"wreck!"')), 4, "0.avro: its schema is not that of an export"),
    (_older_table, 4, "TABLE m.epoch-table[0]: it is behind the last decision: its newest records were lost"),
]


@pytest.mark.parametrize(("damage", "code", "words"), BAD)
def test_bad_files_are_a_sentence_and_an_exit_code(
    damage: Callable[[Path], None], code: int, words: str, audit: Audit, tmp_path: Path
) -> None:
    export(ghost_write(), tmp_path / "x")
    damage(tmp_path / "x")
    said = audit("verify", "--from", tmp_path / "x")
    (line,) = said.err.splitlines()
    assert words in line
    assert said.code == code
    assert "VERIFIED" not in said.out


@pytest.mark.parametrize(
    "verb", [("report",), ("timeline", "7"), ("what-if", "--last-writer"), ("what-if", "--max-epochs", "2")]
)
def test_no_verb_takes_an_export_that_lost_its_end_for_whole(
    verb: tuple[str, ...], audit: Audit, tmp_path: Path
) -> None:
    export(ghost_write(), tmp_path / "x")
    rewrite(tmp_path / "x", "decisions", lambda records: records.pop())
    said = audit(*verb, "--from", tmp_path / "x")
    assert said.code == (1 if verb[0] == "timeline" else 4)
    assert "ended with" in said.err


def _no_container(path: Path) -> None:
    path.write_bytes(b"no container")


def _shorter(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-20])


def _other_codec(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"deflate", b"unknown"))


def _other_sync(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1] + b"\0")


@pytest.mark.parametrize("damage", [_no_container, _shorter, _other_codec, _other_sync])
def test_a_container_that_is_damaged_is_refused_without_its_hash_too(
    damage: Callable[[Path], None], tmp_path: Path
) -> None:
    export(ghost_write(), tmp_path / "x")
    path = tmp_path / "x" / "decisions" / "0.avro"
    damage(path)
    with pytest.raises(LogError, match=r"0\.avro: its "):
        list(export_files.ContainerReader(path).read_blocks(_first(tmp_path / "x")))


def test_any_flipped_bit_of_a_file_is_noticed(tmp_path: Path) -> None:
    export(ghost_write(), tmp_path / "x")
    for path in sorted((tmp_path / "x").rglob("*.avro")):
        whole = path.read_bytes()
        for place in range(0, len(whole), 97):
            path.write_bytes(whole[:place] + bytes([whole[place] ^ 4]) + whole[place + 1 :])
            with pytest.raises(LogError, match="was changed"):
                prove(ExportSource(tmp_path / "x"))
        path.write_bytes(whole)
    assert prove(ExportSource(tmp_path / "x")).complete


def test_a_partition_that_was_not_exported(audit: Audit, tmp_path: Path) -> None:
    export(ghost_write(), tmp_path / "x")
    said = audit("verify", "--from", tmp_path / "x", "--partition", "3")
    assert (said.code, said.err) == (2, "epochfence: there is no partition 3 to verify: there are 0\n")


def test_parameters_that_change_within_a_range_are_followed(tmp_path: Path) -> None:
    archive = MemoryArchive(Parameters(retention_ms=50))
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(result(1))
    for number in range(8):
        archive.say(result(1, call_id="8", execution_id=str(number)))
    archive.say(call(occurred_at_ms=archive.now_ms))
    proof = prove(exported(archive, tmp_path / "x", partition=0, from_offset=1))
    assert proof.findings == []
    assert proof.table_calls == 1


def test_several_processes_find_what_one_finds(tmp_path: Path) -> None:
    export(ghost_write(), tmp_path / "damaged")
    rewrite(tmp_path / "damaged", "results", lambda records: records.pop())
    files, again = ExportSource(tmp_path / "damaged"), partial(ExportSource, tmp_path / "damaged")
    heard: list[tuple[int, int, int]] = []
    alone = prove(files, at_rest=False)
    assert alone.findings
    assert verify_in_parallel(2, files, again, [0], lambda *said: heard.append(said)) == alone
    twice = verify_in_parallel(2, files, again, [0, 0], lambda *said: heard.append(said))
    assert twice.counts == {name: 2 * count for name, count in alone.counts.items()}
    assert twice.findings == alone.findings * 2
    assert twice.contradiction == alone.contradiction
    assert heard == [(0, 1, 1), (0, 1, 2), (0, 2, 2)]
    rewrite(tmp_path / "damaged", "decisions", lambda records: records.reverse())
    with pytest.raises(LogError, match="out of order"):
        verify_in_parallel(2, ExportSource(tmp_path / "damaged"), again, [0], lambda *said: None)


def test_a_worker_that_was_killed_is_a_sentence_that_says_what_to_do() -> None:
    killed = partial(signal.raise_signal, signal.SIGKILL)
    with pytest.raises(EpochfenceError, match=r"was killed.* use fewer --workers, or more memory"):
        verify_in_parallel(2, ghost_write(), killed, [0, 0], lambda *said: None)  # type: ignore[arg-type]


def test_partitions_that_the_topics_had_and_the_files_have_not_are_named(audit: Audit, tmp_path: Path) -> None:
    archive = MemoryArchive(partition_count=3)
    archive.say(call(occurred_at_ms=archive.now_ms))
    assert audit("export", tmp_path / "x", "--partition", "0", archive=archive).code == 0
    proof = prove(ExportSource(tmp_path / "x"))
    assert not proof.complete
    told = "of the 3 partitions of m.decisions these are missing: 1, 2"
    assert told in proof.unverified
    alone = verify_in_parallel(
        2,
        ExportSource(tmp_path / "x"),
        partial(ExportSource, tmp_path / "x"),
        [0],
        lambda *said: None,
    )
    assert alone.unverified.count(told) == 1
    said = audit("verify", "--from", tmp_path / "x")
    assert (said.code, said.out.splitlines()[-1]) == (1, "VERIFIED IN PART")
    assert told in said.err


def test_many_partitions_that_are_not_there_are_told_in_few_words() -> None:
    archive = MemoryArchive(partition_count=1_000)
    archive.partitions = {number: Extent() for number in (1, 4)}
    assert create_proof(archive).unverified[0].endswith("these are missing: 0, 2, 3, 5 to 999")


def _no_partition(manifest: dict[str, Any]) -> None:
    manifest.update(partitions=[], files=[one for one in manifest["files"] if one["topic"] == "schemas"])


@pytest.mark.parametrize("asked_about", [False, True])
def test_a_call_that_was_forgotten_within_a_range_is_folded_when_it_begins_anew(
    asked_about: bool, tmp_path: Path
) -> None:
    archive = MemoryArchive(Parameters(retention_ms=50))
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(result(1))
    archive.say(result(1))  # the first of the range: that it was closed before is known, and not since when
    archive.say(result(1, call_id="8"))
    archive.say(result(1, call_id="8"))
    if asked_about:
        archive.say(result(1, incarnation=0))  # UNKNOWN_CALL
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(result(1, incarnation=1))
    proof = prove(exported(archive, tmp_path / "x", partition=0, from_offset=2))
    assert proof.findings == []
    assert proof.counts["decisions"] - proof.refolded == 1
    assert proof.table_calls == 1


@pytest.mark.parametrize("verb", [("report",), ("what-if", "--last-writer"), ("what-if", "--max-epochs", "2")])
def test_an_answer_from_an_exported_range_says_what_the_range_lacks(
    verb: tuple[str, ...], audit: Audit, tmp_path: Path
) -> None:
    archive = MemoryArchive(partition_count=9)
    archive.partitions = {0: Extent()}
    archive.say(call(call_id="1", occurred_at_ms=archive.now_ms))
    archive.say(timeout(1, call_id="1"))
    archive.say(timeout(1, call_id="1"))
    export(archive, tmp_path / "x", RequestedRange(partition=0, from_offset=1, to_offset=2))
    said = audit(*verb, "--from", tmp_path / "x")
    assert said.code == 0
    assert (
        "n part: partitions 1 to 8 are missing; the first decisions of partitions 0 are missing; the last "
        "decisions of partitions 0 are missing" in " ".join(said.out.split())
    )
    assert len(json.loads(audit(*verb, "--json", "--from", tmp_path / "x").out)["lacks"]) == 3


def test_a_timeline_from_a_range_says_what_it_lacks(audit: Audit, tmp_path: Path) -> None:
    archive = ghost_write()
    export(archive, tmp_path / "x", RequestedRange(partition=0, from_offset=1, to_offset=3))
    said = audit("timeline", "7", "--from", tmp_path / "x")
    assert said.code == 0
    lacks = "in part: its decisions before call_seq 2 are missing; the last decisions of the log are missing"
    assert lacks in said.out.splitlines()
    assert audit("timeline", "7", "--html", tmp_path / "x.html", "--from", tmp_path / "x").code == 0
    assert "<b>In part:</b> its decisions before call_seq 2 are missing" in (tmp_path / "x.html").read_text()
    nobody = audit("timeline", "nobody", "--from", tmp_path / "x")
    assert (nobody.code, nobody.out) == (1, "")
    assert "there is no decision about call 'nobody' in the available part of the log" in nobody.err
    assert "in part" not in audit("timeline", "7", archive=archive).out
    archive.delete_decisions(1)
    assert "in part: its decisions before call_seq 2 are missing" in audit("timeline", "7", archive=archive).out
