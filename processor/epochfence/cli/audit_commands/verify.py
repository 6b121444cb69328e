"""`epochfence audit verify`: proves that the log is complete and unaltered.

The log stores every input event and the processor's decision on it. `prove` replays the events to test a fixed list of
claims, such as that each input was decided once. This module prints the proof, with one line per claim, and fails if:

1. the log contradicts itself: for example, a replayed event gets another decision than the stored one;
2. a client broke the protocol: it answered before the decision that let its tool start, or undid a call early or twice;
3. a part of the log could not be verified.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

from epochfence.audit.archive import LogSource
from epochfence.audit.backups.reading import BACK_UP_AGAIN, BackupSource, JoinedPoint
from epochfence.audit.render.report_sections import describe_restore
from epochfence.audit.restores import read_restores
from epochfence.audit.verification.findings import CLAIMS, Finding, FindingKind, Proof
from epochfence.audit.verification.verifier import prove, verify_in_parallel
from epochfence.cli import _log_options
from epochfence.cli._line_printer import LinePrinter, fix_plurals
from epochfence.cli._log_options import FromDir
from epochfence.cli._options import BootstrapServers, PartitionOption, Prefix
from epochfence.cli._streams import print_json
from epochfence.cli.audit_commands.rejected import warn_of_rejected_successes, warn_of_stray_records
from epochfence.errors import EpochfenceError, LogError, UsageError
from epochfence.text.formatting import pluralize, printable

_MAX_SHOWN_FINDINGS = 20
_NO_DECISIONS_MESSAGE = "there is no decision to verify"


def register(audit: typer.Typer) -> None:
    audit.command(epilog="Example: epochfence audit verify --json | jq .holds")(verify)


def verify(
    partition: PartitionOption = None,
    workers: Annotated[
        int, typer.Option(min=1, max=64, metavar="N", help="Number of processes. They share the partitions.")
    ] = 1,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")] = False,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Verify that the log is complete and unaltered. Read-only; processors can keep running.

    Replays every event and compares the result with the stored decision. Also checks sequence numbers, the hash chain,
    checkpoints and `epoch-table`.

    Exit codes:

    - 0: everything is verified. Events that are not decided yet are counted.
    - 1: a part could not be verified, or a sender answered before it had read its dispatch. The output says which.
    - 2: topics are missing, or the log needs a newer version of this program.
    - 4: the log is inconsistent, or an object of a backup is missing or damaged. Standard error names the first place.
    """
    log = _log_options.open_log(bootstrap_servers, prefix, from_dir)
    if partition is not None and partition not in log.partitions:
        available = ", ".join(map(str, log.partitions))
        raise UsageError(f"there is no partition {partition} to verify: there are {available}")
    partitions = list(log.partitions) if partition is None else [partition]
    with _show_progress(len(partitions)) as progress:
        if workers > 1 and len(partitions) > 1:
            reopen_log: Callable[[], LogSource] = partial(_log_options.open_log, bootstrap_servers, prefix, from_dir)
            if isinstance(log, BackupSource):  # the same point, without another download
                reopen_log = partial(JoinedPoint, log.directory)
            proof = verify_in_parallel(workers, log, reopen_log, partitions, progress)
        else:
            proof = prove(log, partitions, at_rest=False, progress=progress)  # processors may be running
    proof.restores = read_restores(log)
    if proof.contradiction is None:
        warn_of_stray_records(log)  # in partitions that were added to a topic later, and are never read
        warn_of_rejected_successes(log, _log_options.format_current_options(bootstrap_servers, prefix))
    report_proof(proof, as_json, log.describe_damage() if isinstance(log, BackupSource) and log.damage else None)


def report_proof(proof: Proof, as_json: bool, backup_damage: str | None = None) -> None:
    """Print the result. Raises LogError for a contradiction or damage, EpochfenceError for client faults or gaps."""
    if backup_damage is not None:
        proof.unverified.append(backup_damage)
    printer = LinePrinter()
    if as_json:
        print_json(proof.to_json())
    else:
        printer.print_lines(map(printable, format_proof(proof)))
    printer.flush()
    if proof.contradiction is not None:
        raise LogError(_describe_contradiction(proof.contradiction))
    if backup_damage is not None:
        raise LogError(f"{backup_damage}. {BACK_UP_AGAIN}")
    if proof.findings:
        raise EpochfenceError(_describe_client_faults(proof))
    if not proof.complete:
        verdict = "nothing is wrong" if proof.counts["decisions"] else _NO_DECISIONS_MESSAGE
        raise EpochfenceError(f"{verdict}, but a part could not be verified: {'; '.join(proof.unverified)}")


def _describe_contradiction(finding: Finding) -> str:
    mismatch = ""
    if finding.field is not None:
        mismatch = f". {finding.field}: logged {finding.logged}, computed {finding.computed}"
    return f"the log contradicts itself. First place: {finding}{mismatch}"


def _describe_client_faults(proof: Proof) -> str:
    early_answers = proof.findings_by_kind[FindingKind.ANSWERED_EARLY]
    faulty_undos = proof.findings_by_kind.total() - early_answers
    fault_counts = (
        (early_answers, "accepted answer", "sent before the releasing decision was committed"),
        (faulty_undos, "call", "rolled back too early or twice"),
    )
    faults = ", and ".join(f"{pluralize(count, noun)} {fault}" for count, noun, fault in fault_counts if count)
    return f"the log does not contradict itself, but shows {faults}. First place: {proof.findings[0]}"


def format_proof(proof: Proof) -> Iterator[str]:
    yield from _format_statistics(proof)
    for claim in CLAIMS:
        yield f"  {proof.verdict_on(claim):<4} {claim.text}"
    # A delayed transaction commit or abort can leave void decisions behind. Their inputs were decided again.
    for void_decisions in proof.void[:_MAX_SHOWN_FINDINGS]:
        yield f"VOID {void_decisions}"
    for restore in proof.restores:
        yield f"RESTORED {describe_restore(restore)}"
    for reason in proof.unverified:
        yield f"NOT VERIFIED {reason}"
    for finding in proof.findings[:_MAX_SHOWN_FINDINGS]:
        yield f"WRONG {finding}"
    omitted = proof.findings_by_kind.total() - _MAX_SHOWN_FINDINGS
    if omitted > 0:
        yield f"WRONG {omitted:,} more; --json has the first {len(proof.findings):,}"
    for hash_chain_head in proof.heads:
        yield f"chain of partition {hash_chain_head.partition} at seq {hash_chain_head.seq}"
        yield f"  decisions {hash_chain_head.decisions}"
        yield f"  inputs    {hash_chain_head.inputs}"
    if not proof.holds:
        return
    if proof.counts["decisions"]:
        yield "VERIFIED" if proof.complete else "VERIFIED IN PART"
    elif proof.complete:
        yield "nothing is decided yet"
    else:
        yield from (_NO_DECISIONS_MESSAGE, "VERIFIED IN PART")


def _format_statistics(proof: Proof) -> Iterator[str]:
    counts = proof.counts
    reordered_count, max_reordering_ms = proof.departures, proof.largest_departure_ms
    yield fix_plurals(
        f"{proof.prefix}*: {counts['decisions']:,} decisions in {counts['transactions']:,} transactions, "
        f"{counts['inputs']:,} inputs, {counts['calls']:,} calls"
    )
    yield f"decided again {proof.refolded:,} events; compared {proof.table_calls:,} records of the epoch table"
    yield (
        f"not in the order of the broker's clock {reordered_count:,} decisions, by up to "
        f"{max_reordering_ms:,} ms; not decided yet {proof.undecided:,} inputs"
    )
    for change in proof.parameter_changes[:_MAX_SHOWN_FINDINGS]:
        yield (
            f"parameters after seq {change.seq} of partition {change.partition}: retention_ms {change.retention_ms:,}, "
            f"max_body_bytes {change.max_body_bytes:,}"
        )


@contextmanager
def _show_progress(partition_count: int) -> Iterator[Callable[[int, int, int], None]]:
    """Yield a (partition, done, total) callback that draws a progress bar only on a terminal."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda partition, done, total: None
        return
    columns = (TextColumn("partition {task.fields[label]}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("", total=None, label=0)

        def update(partition: int, done: int, total: int) -> None:
            bar.update(task, completed=done, total=max(total, 1), label=f"{partition} (of {partition_count})")

        yield update
