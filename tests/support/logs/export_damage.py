"""Exports that are rewritten on purpose, so that only what is wrong in the records can betray it."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from epochfence.audit.export_datums import RecordEncoder, build_record_schema
from epochfence.audit.export_files import ContainerWriter
from epochfence.audit.export_source import ExportSource
from epochfence.log.interface import LogRecord
from epochfence.protocol.decisions import Decision
from epochfence.wire.codec import DecisionEncoder, NoLookup, OutputDecoder


def change_manifest(directory: Path, change: Callable[[dict[str, Any]], object]) -> None:
    """Let the manifest say something else."""
    path = directory / "manifest.json"
    manifest = json.loads(path.read_text())
    change(manifest)
    path.write_text(json.dumps(manifest))


def rewrite(directory: Path, topic: str, change: Callable[[list[LogRecord]], object], partition: int = 0) -> None:
    """Change the records of a file (`topic` without its prefix), and let what the manifest says of the file agree."""
    archive = ExportSource(directory)
    history = archive.partition(partition)
    records = list(history.read(archive.prefix + topic, *history.bounds(archive.prefix + topic)))
    change(records)
    encode = RecordEncoder(topic, NoLookup())
    with (directory / topic / f"{partition}.avro").open("wb") as file:
        writer = ContainerWriter(file, build_record_schema(topic))
        for record in records:
            writer.append(encode(record))
        written = writer.finish()
    next_offset = records[-1].offset + 1 if records else 0

    def agree(manifest: dict[str, Any]) -> None:
        (entry,) = (one for one in manifest["files"] if (one["topic"], one["partition"]) == (topic, partition))
        entry.update(written._asdict(), next_offset=max(next_offset, entry["next_offset"]))

    change_manifest(directory, agree)


def decision_in(record: LogRecord) -> Decision:
    """What a record of `decisions` says."""
    return OutputDecoder(NoLookup()).decode_decision(record.value)


def with_decision(record: LogRecord, **fields: Any) -> LogRecord:
    """A record of `decisions` that says something else in these fields."""
    decision = replace(decision_in(record), **fields)
    encoder = DecisionEncoder()
    body = encoder.encode_for_chain(replace(decision, decided_at_ms=0, checkpoint=None))
    value = encoder.build_value(body, encoder.encode_trailer(decision.decided_at_ms, decision.checkpoint))
    return record._replace(value=value, key=decision.call_id.encode())
