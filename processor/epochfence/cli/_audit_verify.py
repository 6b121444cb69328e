"""`epochfence audit verify`: checks that the log is complete and unaltered.

`audit.verify.prove` replays the log and returns a `Proof`, which this module prints and maps to an exit code. A finding
is either a contradiction within the log, or a protocol violation by a client.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

from epochfence.audit.verify import prove, verify_in_parallel
from epochfence.audit.verify_findings import CLAIMS, Finding, FindingKind, Proof
from epochfence.cli import _log_options
from epochfence.cli._audit_rejected import warn_of_rejected_successes, warn_of_stray_records
from epochfence.cli._lines import Lines
from epochfence.cli._log_options import FromDir
from epochfence.cli._options import BootstrapServers, OnePartition, Prefix
from epochfence.errors import EpochfenceError, LogError, UsageError
from epochfence.system.gc_tuning import spare_the_collector
from epochfence.text.printable import printable

_SHOWN_FINDINGS = 20
_NOTHING = "there is no decision to verify"


def register(audit: typer.Typer) -> None:
    """Add the subcommand to `audit`."""
    audit.command(epilog="Example: epochfence audit verify --json | jq .holds")(verify)


def verify(
    partition: OnePartition = None,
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
    - 4: the log is inconsistent. Standard error names the first place.
    """
    archive = _log_options.open_archive(bootstrap_servers, prefix, from_dir)
    if partition is not None and partition not in archive.partitions:
        there = ", ".join(map(str, archive.partitions))
        raise UsageError(f"there is no partition {partition} to verify: there are {there}")
    numbers = list(archive.partitions) if partition is None else [partition]
    with _progress(len(numbers)) as progress:
        if workers > 1 and len(numbers) > 1:
            again = partial(_log_options.open_archive, bootstrap_servers, prefix, from_dir)
            proof = verify_in_parallel(workers, archive, again, numbers, progress)
        else:
            spare_the_collector()
            proof = prove(archive, numbers, at_rest=False, progress=progress)
    if proof.contradiction is None:
        warn_of_stray_records(archive)
        warn_of_rejected_successes(archive, _log_options.log_options(bootstrap_servers, prefix))
    report(proof, as_json)


def report(proof: Proof, as_json: bool) -> None:
    """Print the result. Raises LogError for a contradiction, and EpochfenceError for client faults or gaps."""
    lines = Lines()
    if as_json:
        lines.json(json.dumps(proof.to_json(), ensure_ascii=False).encode() + b"\n")
    else:
        for line in summary(proof):
            lines.text(printable(line))
    lines.flush()
    contradiction = proof.contradiction
    if contradiction is not None:
        raise LogError(_first(contradiction))
    if proof.findings:
        early = proof.findings_by_kind[FindingKind.ANSWERED_EARLY]
        undos = proof.findings_by_kind.total() - early
        counted = (
            (early, "accepted answers were sent before the decision that released them was committed"),
            (undos, "calls were taken back too early or twice"),
        )
        faults = [f"{count} {what}" for count, what in counted if count]
        raise EpochfenceError(
            f"the log does not contradict itself, but {', and '.join(faults)}. First place: {proof.findings[0]}"
        )
    if not proof.complete:
        verdict = "nothing is wrong" if proof.counts["decisions"] else _NOTHING
        raise EpochfenceError(f"{verdict}, but a part could not be verified: {'; '.join(proof.unverified)}")


def _first(finding: Finding) -> str:
    values = ""
    if finding.field is not None:
        values = f". {finding.field}: logged {finding.logged}, computed {finding.computed}"
    return f"the log contradicts itself. First place: {finding}{values}"


def summary(proof: Proof) -> Iterator[str]:
    counts = proof.counts
    yield (
        f"{proof.prefix}*: {counts['decisions']:,} decisions in {counts['transactions']:,} transactions, "
        f"{counts['inputs']:,} inputs, {counts['calls']:,} calls"
    )
    yield f"decided again {proof.refolded:,} events; compared {proof.table_calls:,} records of the epoch table"
    yield (
        f"not in the order of the broker's clock {proof.departures:,} decisions, by up to "
        f"{proof.largest_departure_ms:,} ms; not decided yet {proof.undecided:,} inputs"
    )
    for stated in proof.parameter_changes[:_SHOWN_FINDINGS]:
        yield (
            f"parameters after seq {stated.seq} of partition {stated.partition}: retention_ms {stated.retention_ms:,}, "
            f"max_body_bytes {stated.max_body_bytes:,}"
        )
    for claim in CLAIMS:
        yield f"  {proof.verdict_on(claim):<4} {claim.text}"
    for void in proof.void[:_SHOWN_FINDINGS]:
        yield f"VOID {void}"
    for sentence in proof.unverified:
        yield f"NOT VERIFIED {sentence}"
    for finding in proof.findings[:_SHOWN_FINDINGS]:
        yield f"WRONG {finding}"
    more = proof.findings_by_kind.total() - _SHOWN_FINDINGS
    if more > 0:
        yield f"WRONG {more:,} more; --json has the first {len(proof.findings):,}"
    for head in proof.heads:
        yield f"chain of partition {head.partition} at seq {head.seq}"
        yield f"  decisions {head.decisions}"
        yield f"  inputs    {head.inputs}"
    if proof.holds and proof.complete and not counts["decisions"]:
        yield "nothing is decided yet"
    elif proof.holds:
        if not counts["decisions"]:
            yield _NOTHING
        yield "VERIFIED" if proof.complete else "VERIFIED IN PART"


@contextmanager
def _progress(partitions: int) -> Iterator[Callable[[int, int, int], None]]:
    """Yield a (partition, done, total) callback that draws a progress bar only on a terminal."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda partition, done, total: None
        return
    columns = (TextColumn("partition {task.fields[number]}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("", total=None, number=0)

        def show(partition: int, done: int, total: int) -> None:
            bar.update(task, completed=done, total=max(total, 1), number=f"{partition} (of {partitions})")

        yield show
