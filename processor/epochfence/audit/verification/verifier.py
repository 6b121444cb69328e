"""Implements `epochfence audit verify`: replays a log in one pass and reports every inconsistency.

The processor writes one decision per input event, computed by a pure function. So if a bug or an edit made the log
accept a late result, running that function over the same inputs exposes it.

`prove` runs a `PartitionVerifier` on each partition, and then checks the order of undos across partitions. All faults
are collected in one `Proof`. `verify_in_parallel` does the same with a pool of worker processes.

An incomplete log is verified as far as possible, and the proof says what is `unverified` or only `partly` checked.
"""

import sqlite3
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from multiprocessing import get_context
from typing import Final

from epochfence.audit.archive import LogSource
from epochfence.audit.export_source import ExportSource
from epochfence.audit.missing_data import format_missing_partitions
from epochfence.audit.verification.findings import Finding, FindingKind, Proof
from epochfence.audit.verification.on_disk import ReplayedTable
from epochfence.audit.verification.partition import PartitionVerifier, ProgressCallback
from epochfence.audit.verification.undo_order import UndoCall, find_duplicate_undos, find_premature_undos
from epochfence.errors import EpochfenceError, UsageError
from epochfence.system.gc_tuning import reduce_gc_frequency
from epochfence.wire.codec import build_event_decoders

_NO_PROGRESS: Final[ProgressCallback] = lambda partition, done, total: None  # noqa: E731


def prove(
    archive: LogSource,
    partitions: Iterable[int] | None = None,
    *,
    at_rest: bool = True,
    progress: ProgressCallback = _NO_PROGRESS,
    on_disk: bool = False,
    on_table: Callable[[ReplayedTable], None] | None = None,
) -> Proof:
    """Verify the given partitions of a log, or all of them.

    `at_rest` asserts that no processor is running, so an undecided input is a finding instead of lag. `on_disk` is
    slower, but saves memory by moving the epoch table and the closed calls to temporary files. `on_table` gets each
    partition's replayed table, if it is complete and the log's own is not current.

    Raises ClusterError if the cluster is unreachable, LogError if records are deleted while reading or an export file
    was modified, and UsageError for a newer rules version.
    """
    proof = create_proof(archive)
    partition_ids = archive.partitions if partitions is None else partitions
    verify_partitions(proof, archive, partition_ids, at_rest, progress, on_disk, on_table)
    check_undos(proof, archive.facts.decisions_topic)
    return proof


def create_proof(log: LogSource) -> Proof:
    """Start a proof, with any missing partitions listed as unverified. Raises LogError for a modified export."""
    proof = Proof(log.prefix)
    if isinstance(log, ExportSource):
        log.check_files()
    if missing := format_missing_partitions(log):
        proof.partly |= set(FindingKind)
        count = log.facts.partition_count
        proof.unverified.append(
            f"of the {count} partitions of {log.facts.decisions_topic} these are missing: {missing}"
        )
    return proof


def check_undos(proof: Proof, topic: str) -> None:
    """Check that calls were undone newest first, and only once. This comes last, as a rollback spans partitions."""

    def add_finding(kind: FindingKind, undo: UndoCall, detail: str) -> None:
        proof.add(Finding(kind, topic, undo.partition, undo.offset, undo.call_id, detail, undo.seq))

    undos = proof.undos
    proof.undos = []  # working state, which the returned proof should not keep in memory
    for undo, earlier in find_duplicate_undos(undos):
        add_finding(FindingKind.UNDONE_TWICE, undo, f"the same success was taken back at seq {earlier.seq}")
    for undo, newer in find_premature_undos(undos):
        detail = f"it began at {undo.opened_ms} ms, and {newer.call_id!r} was not over before {newer.open_until_ms} ms"
        add_finding(FindingKind.UNDONE_EARLY, undo, detail)


def verify_partitions(
    proof: Proof,
    log: LogSource,
    partitions: Iterable[int],
    at_rest: bool,
    progress: ProgressCallback = _NO_PROGRESS,
    on_disk: bool = False,
    on_table: Callable[[ReplayedTable], None] | None = None,
) -> None:
    decoders = build_event_decoders(log.lookup)
    try:
        for partition in partitions:
            _verify_partition(PartitionVerifier(log, partition, decoders, proof, on_disk), at_rest, progress, on_table)
    except sqlite3.Error as error:
        if not on_disk:
            raise
        raise UsageError(
            f"cannot write a temporary file ({error}): set TMPDIR to a directory with free space"
        ) from None


def _verify_partition(
    verifier: PartitionVerifier,
    at_rest: bool,
    progress: ProgressCallback,
    on_table: Callable[[ReplayedTable], None] | None,
) -> None:
    """A function of its own, so that the partition's memory is free before the next one is loaded."""
    verifier.verify(at_rest, progress)
    if on_table is not None and (table := verifier.get_newer_table()) is not None:
        on_table(table)


def verify_in_parallel(
    workers: int,
    log: LogSource,
    open_log: Callable[[], LogSource],
    partitions: Sequence[int],
    progress: ProgressCallback,
) -> Proof:
    """Verify a possibly live log in worker processes. `progress` is called once per partition.

    Each worker calls `open_log`, which must be picklable, and needs enough memory for one partition. Raises the same
    errors as `prove`, and EpochfenceError if a worker is killed.
    """
    proof = create_proof(log)
    processes = min(workers, max(len(partitions), 1))
    try:
        # Use spawn, because librdkafka's threads do not survive a fork.
        with ProcessPoolExecutor(processes, get_context("spawn")) as pool:
            for count, partial_proof in enumerate(pool.map(partial(_verify_in_worker, open_log), partitions)):
                progress(partitions[count], count + 1, len(partitions))
                proof.add_all(partial_proof)
    except BrokenProcessPool:
        raise EpochfenceError(
            f"one of {processes} worker processes was killed, so nothing is verified. The usual reason is too little "
            "memory, because each process needs its own: use fewer --workers, or more memory"
        ) from None
    check_undos(proof, log.facts.decisions_topic)
    return proof


def _verify_in_worker(open_log: Callable[[], LogSource], partition: int) -> Proof:
    reduce_gc_frequency()
    log = open_log()
    proof = Proof(log.prefix)
    verify_partitions(proof, log, [partition], at_rest=False)
    return proof
