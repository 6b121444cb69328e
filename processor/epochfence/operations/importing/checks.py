"""The two passes over a partition of an export that come before anything is decided. A worker runs each."""

from functools import partial
from pathlib import Path
from typing import NamedTuple

from epochfence.audit.archive import LogSource
from epochfence.audit.backups.scratch import translate_scratch_errors
from epochfence.audit.verification.findings import Proof
from epochfence.audit.verification.on_disk import ReplayedTable
from epochfence.audit.verification.verifier import verify_partitions
from epochfence.operations.importing.open_calls import OpenCallTracker
from epochfence.operations.importing.partition_records import read_exported_decisions
from epochfence.operations.importing.partitions import save_replayed_table
from epochfence.operations.importing.workers import ProgressCallback
from epochfence.protocol.decisions import Checkpoint
from epochfence.wire.codec import OutputDecoder


class VerifiedPartition(NamedTuple):
    proof: Proof
    replayed_to: Checkpoint | None  # set if the replay's table was saved, because the export's is old or absent


class ScannedPartition(NamedTuple):
    calls: OpenCallTracker
    last_decision_ms: int
    last_seq: int


def verify_partition(export: LogSource, scratch: Path, number: int, progress: ProgressCallback) -> VerifiedPartition:
    proof = Proof(export.prefix)
    saved: list[Checkpoint] = []

    def save_table(table: ReplayedTable) -> None:
        with translate_scratch_errors():
            save_replayed_table(scratch, table)
        saved.append(table.checkpoint)

    verify_partitions(
        proof,
        export,
        [number],
        at_rest=False,  # the export may have inputs that were not decided yet
        progress=partial(_report_verified, progress),
        on_disk=True,  # use temporary files to save memory
        on_table=save_table,
    )
    return VerifiedPartition(proof, saved[0] if saved else None)


def _report_verified(progress: ProgressCallback, number: int, done: int, total: int) -> None:
    progress(f"partition {number}: verified {done:,} of {total:,}")


def scan_partition(export: LogSource, number: int, _: ProgressCallback) -> ScannedPartition:
    """Find what is open at the end of a verified partition."""
    calls, decoder = OpenCallTracker(), OutputDecoder(export.lookup)
    cut = export.partitions[number].begins_after
    last_decision_ms, last_seq = 0, 0 if cut is None else cut.seq
    for record in read_exported_decisions(export, number):
        decision = decoder.decode_decision(record.value)
        calls.apply(decision)
        last_decision_ms, last_seq = record.timestamp_ms, decision.seq
    return ScannedPartition(calls, last_decision_ms, last_seq)
