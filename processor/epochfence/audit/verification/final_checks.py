"""The checks that `audit verify` runs after it has replayed a partition's last decision.

Decisions are numbered by `seq`. If the newest ones were lost, the rest still looks valid. So the last seq is compared
with an export's manifest, and with the *epoch table*, the compacted topic that stores each call's state.

A *finding* fails the audit. Records that were *deleted* (by retention) or *erased* (exported without payloads) do not.
The report, `proof`, describes such gaps in `unverified`, and lists the checks that they left incomplete in `partly`.

In the messages, "folded again" (REFOLD) means replayed, and a "sealed" decision is one with a valid checkpoint.
"""

from collections import Counter
from typing import Final, NamedTuple

from epochfence.audit.archive import Extent
from epochfence.audit.erasure import NOT_RECOMPUTED
from epochfence.audit.unreplayable_calls import UnreplayableCalls
from epochfence.audit.verification.findings import (
    CHECKS_NEEDING_INPUTS,
    ChainHead,
    FindingKind,
    PartitionFindings,
    Proof,
    describe_difference,
)
from epochfence.audit.verification.table import TableChecker
from epochfence.protocol.decisions import Chain

_MAX_SCHEMAS_SHOWN: Final = 3
_CHECKS_NEEDING_PAYLOADS: Final = {
    FindingKind.DECISIONS_CHAIN,
    FindingKind.INPUTS_CHAIN,
    FindingKind.REFOLD,
    FindingKind.TABLE,
    FindingKind.UNDONE_EARLY,
    FindingKind.UNDONE_TWICE,
}


class ReplayEnd(NamedTuple):
    """The state after a partition's last decision was replayed."""

    partition: int
    seq: int
    chain: Chain
    start_seq: int  # the seq after which verification started; 0 for a complete log
    has_void_tail: bool  # the last transaction was only half committed: it has no valid checkpoint
    is_consistent: bool  # this partition has no findings, other than clients' faults
    log_start: int  # the first offset of `decisions` that still exists

    @property
    def head(self) -> ChainHead:
        return ChainHead(self.partition, self.seq, self.chain.decisions.hex(), self.chain.inputs.hex())


def check_export_head(end: ReplayEnd, extent: Extent, findings: PartitionFindings) -> None:
    """Check that the hash chain ends at the head recorded in the export's manifest."""
    manifest_head = extent.ends_at  # `extent` is the range of the log that was exported. A live log has no end
    if manifest_head is None or manifest_head == end.head:
        return
    for name in ("seq", "decisions", "inputs"):  # the last two are hashes
        if getattr(manifest_head, name) != getattr(end.head, name):
            diff = describe_difference(name, getattr(manifest_head, name), getattr(end.head, name))
            findings.add(FindingKind.HEAD, None, None, "it does not end as its export has noted", *diff)
            return


def check_table_position(
    end: ReplayEnd, table: TableChecker, topic: str, proof: Proof, findings: PartitionFindings
) -> None:
    """Report an epoch table that is ahead of or behind the decisions, or that could not be compared.

    The table is a snapshot as of `table_seq`. The replay has `compared` it if a transaction ended at that seq.
    """
    position = f"{topic}[{end.partition}] ends at seq {table.checkpoint_seq}"
    table_seq = table.checkpoint_seq
    is_before_verified_part = table_seq is not None and 0 < table_seq <= end.start_seq
    is_seq_unmatched = not table.compared and end.is_consistent  # and no earlier finding explains why
    if table_seq is None:
        _report_table_without_checkpoint(end, table, topic, proof, findings)
    elif table_seq > end.seq and end.has_void_tail:  # harmless: the half-committed transaction wrote the table
        proof.partly.add(FindingKind.TABLE)
        proof.unverified.append(f"{position}, which no sealed decision has: the next start builds it again")
    elif table_seq > end.seq:  # the table is never written before its decisions
        detail = "it is ahead of the last decision: decisions were lost"
        findings.add_for_table(call_id=None, detail=detail, field="seq", logged=table_seq, computed=end.seq)
    elif is_seq_unmatched and not is_before_verified_part:  # the replay should have stopped at that seq
        detail = "no transaction ends at its seq"
        findings.add_for_table(call_id=None, detail=detail, field="seq", logged=table_seq, computed=None)
    elif table.is_behind(end.seq):  # truncated, as opposed to lagging normally
        detail = "it is behind the last decision: its newest records were lost"
        findings.add_for_table(call_id=None, detail=detail, field="seq", logged=table_seq, computed=end.seq)
    elif is_seq_unmatched and is_before_verified_part:  # harmless: the replay started after the snapshot
        proof.unverified.append(f"{position}, before the verified part: it was not compared")
    elif not table.compared:  # a fault that is already reported may be the reason
        proof.partly.add(FindingKind.TABLE)


def _report_table_without_checkpoint(
    end: ReplayEnd, table: TableChecker, topic: str, proof: Proof, findings: PartitionFindings
) -> None:
    if not table.readable:
        return  # already reported
    if end.seq:
        reason = "has no checkpoint" if table.exists else "was not exported, since the range ends before the log"
        proof.unverified.append(f"{topic}[{end.partition}] {reason}: it was not compared")
        proof.partly.add(FindingKind.TABLE)
    elif table.record_count:
        detail = "it has calls, but there is no decision: decisions were lost"
        findings.add_for_table(call_id=None, detail=detail, field="calls", logged=table.record_count, computed=0)


def record_unverified(
    proof: Proof,
    end: ReplayEnd,
    topic: str,
    calls: UnreplayableCalls,
    deleted_inputs: int,
    unknown_schemas: Counter[str],
) -> None:
    if end.start_seq:
        proof.partly |= set(FindingKind)
        proof.unverified.append(
            f"{topic}[{end.partition}] is verified after seq {end.start_seq} only: the decisions before are missing, "
            f"and {calls.opened_before_count} calls that opened before were not folded again"
        )
    if not end.seq and end.log_start:
        proof.partly |= set(FindingKind)
        proof.unverified.append(
            f"{topic}[{end.partition}] has no decision left: all before offset {end.log_start} were deleted"
        )
    if deleted_inputs:
        proof.partly |= CHECKS_NEEDING_INPUTS
        proof.unverified.append(
            f"{end.partition}: the inputs of {deleted_inputs} decisions were deleted, so {calls.missing_input_count} "
            "calls were not folded again; seq, call_seq and the chain over the decisions were checked"
        )
    if unknown_schemas:
        proof.partly |= CHECKS_NEEDING_INPUTS
        schema_names = ", ".join(list(unknown_schemas)[:_MAX_SCHEMAS_SHOWN])
        proof.unverified.append(
            f"{end.partition}: the schemas of {unknown_schemas.total()} inputs cannot be found any more "
            f"({schema_names}), so their calls were not folded again"
        )


def record_erased(proof: Proof, partition: int, erased_count: int) -> None:
    if erased_count:
        proof.partly |= _CHECKS_NEEDING_PAYLOADS
        proof.unverified.append(f"{partition}: {erased_count:,} decisions {NOT_RECOMPUTED}")
