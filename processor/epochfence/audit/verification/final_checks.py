"""The checks that `audit verify` runs after it has replayed a partition's last decision.

Suppose a log had decisions with `seq` 1 to 100, and the last ten were lost. The other 90 still replay correctly, so the
loss shows only against something else that recorded the end of the log:

1. `check_export_head`: the manifest of an export says that it ends at seq 100.
2. `check_table_position`: the table in which the processor stores each call's state has reached seq 100.

Either is a finding, and fails the audit. Data that was removed on purpose, such as by retention, does not fail it.
`record_unverified` and `record_erased` tell the user what could not be checked without that data.
"""

from collections import Counter
from typing import Final, NamedTuple

from epochfence.audit.erasure import NOT_RECOMPUTED
from epochfence.audit.unreplayable_calls import UnreplayableCalls
from epochfence.audit.verification.findings import (
    CHECKS_NEEDING_INPUTS,
    CHECKS_NEEDING_PAYLOADS,
    ChainHead,
    FindingKind,
    PartitionFindings,
    describe_difference,
)
from epochfence.audit.verification.table import TableChecker

START_IS_MISSING: Final = "the decisions before are missing"
_MAX_SCHEMAS_SHOWN: Final = 3


class ReplayEnd(NamedTuple):
    """The state after a partition's last decision was replayed."""

    partition: int
    seq: int
    decisions_hash: bytes
    inputs_hash: bytes
    start_seq: int  # the seq after which verification started; 0 for a complete log
    is_last_transaction_incomplete: bool
    is_consistent: bool  # this partition has no findings, other than clients' faults
    earliest_offset: int

    @property
    def head(self) -> ChainHead:
        return ChainHead(self.partition, self.seq, self.decisions_hash.hex(), self.inputs_hash.hex())


def check_export_head(end: ReplayEnd, manifest_head: ChainHead | None, findings: PartitionFindings) -> None:
    """Check that the hash chain ends at the head recorded in the export's manifest. A live log has none."""
    if manifest_head is None or manifest_head == end.head:
        return
    for name in ("seq", "decisions", "inputs"):  # the last two are hashes
        if getattr(manifest_head, name) != getattr(end.head, name):
            diff = describe_difference(name, getattr(manifest_head, name), getattr(end.head, name))
            findings.add(FindingKind.HEAD, None, None, "it does not end as its export has noted", *diff)
            return


def check_table_position(end: ReplayEnd, table: TableChecker, table_topic: str, findings: PartitionFindings) -> None:
    """Report a table that is ahead of or behind the decisions, or that could not be compared.

    The table holds the state as of `table_seq`. The replay has `compared` it if a transaction ended at that seq.
    """
    table_seq = table.checkpoint_seq
    position = f"{table_topic}[{end.partition}] ends at seq {table_seq}"
    is_before_verified_part = table_seq is not None and 0 < table_seq <= end.start_seq
    is_seq_unmatched = not table.compared and end.is_consistent  # and no earlier finding explains why
    if table_seq is None:
        _report_table_without_checkpoint(end, table, table_topic, findings)
    elif table_seq > end.seq and end.is_last_transaction_incomplete:
        # Harmless: that transaction wrote the table, and the processor rebuilds it when it restarts.
        findings.mark_partly_checked({FindingKind.TABLE})
        findings.add_unverified(f"{position}, which no sealed decision has: the next start builds it again")
    elif table_seq > end.seq:  # the table is never written before its decisions
        detail = "it is ahead of the last decision: decisions were lost"
        findings.add_for_table(call_id=None, detail=detail, field="seq", logged=table_seq, computed=end.seq)
    elif is_seq_unmatched and not is_before_verified_part:  # the replay should have stopped at that seq
        detail = "no transaction ends at its seq"
        findings.add_for_table(call_id=None, detail=detail, field="seq", logged=table_seq, computed=None)
    elif table.is_behind(end.seq):  # truncated, as opposed to lagging normally
        detail = "it is behind the last decision: its newest records were lost"
        findings.add_for_table(call_id=None, detail=detail, field="seq", logged=table_seq, computed=end.seq)
    elif is_seq_unmatched and is_before_verified_part:  # harmless: the replay started after that seq
        findings.add_unverified(f"{position}, before the verified part: it was not compared")
    elif not table.compared:  # a fault that is already reported may be the reason
        findings.mark_partly_checked({FindingKind.TABLE})


def _report_table_without_checkpoint(
    end: ReplayEnd, table: TableChecker, table_topic: str, findings: PartitionFindings
) -> None:
    if not table.readable:
        return  # already reported
    if table.is_optional and not table.record_count:
        if end.seq:  # nothing is missing, since an import builds it, but nothing was compared
            findings.mark_partly_checked({FindingKind.TABLE})
        return
    if end.seq:
        reason = "has no checkpoint" if table.exists else "was not exported, since the range ends before the log"
        findings.add_unverified(f"{table_topic}[{end.partition}] {reason}: it was not compared")
        findings.mark_partly_checked({FindingKind.TABLE})
    elif table.record_count:
        detail = "it has calls, but there is no decision: decisions were lost"
        findings.add_for_table(call_id=None, detail=detail, field="calls", logged=table.record_count, computed=0)


def record_unverified(
    findings: PartitionFindings,
    end: ReplayEnd,
    decisions_topic: str,
    calls: UnreplayableCalls,
    deleted_input_count: int,
    unknown_schemas: Counter[str],
) -> None:
    """Explain which checks were limited by deleted decisions, deleted inputs or lost schemas."""
    if end.start_seq:
        findings.mark_partly_checked(set(FindingKind))
        findings.add_unverified(
            f"{decisions_topic}[{end.partition}] is verified after seq {end.start_seq} only: {START_IS_MISSING}, "
            f"and {calls.opened_before_count} calls that opened before were not folded again"
        )
    if not end.seq and end.earliest_offset:
        findings.mark_partly_checked(set(FindingKind))
        findings.add_unverified(
            f"{decisions_topic}[{end.partition}] has no decision left: all before offset "
            f"{end.earliest_offset} were deleted"
        )
    if deleted_input_count:
        findings.mark_partly_checked(CHECKS_NEEDING_INPUTS)
        findings.add_unverified(
            f"{end.partition}: the inputs of {deleted_input_count} decisions were deleted, so "
            f"{calls.missing_input_count} calls were not folded again; seq, call_seq and the chain over the "
            "decisions were checked"
        )
    if unknown_schemas:
        findings.mark_partly_checked(CHECKS_NEEDING_INPUTS)
        schema_names = ", ".join(list(unknown_schemas)[:_MAX_SCHEMAS_SHOWN])
        findings.add_unverified(
            f"{end.partition}: the schemas of {unknown_schemas.total()} inputs cannot be found any more "
            f"({schema_names}), so their calls were not folded again"
        )


def record_erased(findings: PartitionFindings, partition: int, erased_count: int) -> None:
    if erased_count:
        findings.mark_partly_checked(CHECKS_NEEDING_PAYLOADS)
        findings.add_unverified(f"{partition}: {erased_count:,} decisions {NOT_RECOMPUTED}")
