"""The demo's entry point and terminal output: each step of both scenarios as it happens, and then the checks."""

import json
import sys
import uuid
from collections.abc import Sequence
from textwrap import fill

from rich.console import Console
from rich.text import Text

from epochfence.broker import ProvidedCluster, provide_cluster
from epochfence.demo.checks import DemoCheck, DemoEvidence, format_seat
from epochfence.demo.journal import ScenarioStep, StepStyle
from epochfence.demo.scenarios import collect_evidence, run_fenced_scenario, run_naive_scenario
from epochfence.demo.signals import interruptible
from epochfence.engine.process.temporary_processor import TemporaryProcessor, temporary_topics
from epochfence.settings import Settings, without_keyring

WIDTH = 100
_MIN_TABLE_WIDTH = 77  # without the column "record written"
_COLUMNS = (("time", 6), ("who", 11), ("what", 44), ("record written", 18), ("seat", 4), ("record", 8))
"""Names and widths. "record written" is a position in the log, and "record" is what the application believes."""
_STYLES = {StepStyle.PLAIN: "", StepStyle.GOOD: "green", StepStyle.BAD: "bold red"}


class DemoPrinter:
    """Prints to standard output, with colours on a terminal. `quiet` prints only progress, to standard error."""

    def __init__(self, quiet: bool) -> None:
        stream = sys.stderr if quiet else sys.stdout
        # Piped output has no width, and rich would break lines at 80 columns.
        width = None if stream.isatty() else WIDTH
        self._console = Console(file=stream, width=width, highlight=False, emoji=False, soft_wrap=True)
        self._quiet = quiet
        self._call_id: str | None = None

    def print(self, line: str = "", style: str = "", *, wrap: bool = True) -> None:
        if not self._quiet:
            self._console.print(Text(self._wrap(line) if wrap else line, style))

    def print_progress(self, line: str) -> None:
        self._console.print(Text(self._wrap(f"{line} ..."), "dim"))

    def _wrap(self, line: str) -> str:
        if not self._console.file.isatty():
            return line
        indent = " " * len("  yes  ") if line.startswith(" ") else ""
        return fill(line, self._console.width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)

    def print_heading(self, title: str, description: str) -> None:
        self.print()
        self.print(title, "bold")
        self.print(description)
        if self._console.width >= _MIN_TABLE_WIDTH:
            self.print(self._format_row([name for name, _ in _COLUMNS]), "dim")
        self._call_id = None

    def print_step(self, step: ScenarioStep) -> None:
        if step.call_id != self._call_id:
            self._call_id = step.call_id
            self.print(self._format_row(["", f"call {step.call_id}", "", "", "", ""]), "dim")
        position = "" if step.position is None else str(step.position)
        elapsed = f"{step.elapsed_ms / 1000:.3f}"
        seat, record = format_seat(step.snapshot), str(step.snapshot.record)
        cells = [elapsed, step.actor, step.description, position, seat, record]
        if self._console.width >= _MIN_TABLE_WIDTH:
            self.print(self._format_row(cells), _STYLES[step.style])
            return
        self.print(f"{elapsed} {step.actor}: {step.description}", _STYLES[step.style])
        self.print(f"      {position and position + ', '}seat {seat}, record {record}", "dim")

    def print_checks(self, checks: Sequence[DemoCheck]) -> None:
        for check in checks:
            self.print(f"  {'yes' if check.holds else 'NO '}  {check.text}", "" if check.holds else "bold red")

    def _format_row(self, cells: Sequence[str]) -> str:
        return " ".join(
            cell.ljust(width)
            for cell, (name, width) in zip(cells, _COLUMNS, strict=True)
            if name != "record written" or self._console.width >= WIDTH
        ).rstrip()


def run_demo(settings: Settings, *, keep: bool, as_json: bool) -> int:
    """Return exit code 0 if all checks pass, otherwise 1. Raises EpochfenceError or Interrupted."""
    printer = DemoPrinter(quiet=as_json)
    with interruptible(), provide_cluster(settings, printer.print_progress) as cluster:
        evidence = _run_scenarios(without_keyring(settings), cluster, keep, printer)
        printer.print_progress("cleaning up")
    if as_json:
        print(json.dumps(evidence.to_json()))
    else:
        _print_conclusion(evidence, printer)
        if keep:
            printer.print(
                "Its topics are kept. `epochfence broker start` starts a broker of this run again, with its data."
            )
            options = f"--bootstrap-servers {cluster.bootstrap_servers} --prefix {evidence.proof.prefix}"
            printer.print(f"epochfence decisions {options} --call 7", wrap=False)
    return 0 if evidence.is_proven else 1


def _run_scenarios(settings: Settings, cluster: ProvidedCluster, keep: bool, printer: DemoPrinter) -> DemoEvidence:
    bootstrap = cluster.bootstrap_servers
    prefix = f"{settings.topic_prefix}demo-{uuid.uuid4().hex[:6]}."
    naive_settings = settings.model_copy(update={"topic_prefix": f"{prefix}naive."})
    fenced_settings = settings.model_copy(update={"topic_prefix": prefix})
    printer.print(
        "epochfence: call 7 reserves a seat. The tool's answer is slower than the planner's deadline.", "bold"
    )
    printer.print(f"cluster  {cluster.how}, at {bootstrap}")
    printer.print(f"topics   {prefix}*, {'kept' if keep else 'deleted at the end'}")
    with (
        temporary_topics(naive_settings, bootstrap, keep=keep, progress=printer.print_progress),
        temporary_topics(fenced_settings, bootstrap, keep=keep, progress=printer.print_progress),
        TemporaryProcessor(fenced_settings, bootstrap, "demo") as processor,
    ):
        printer.print_heading(
            "1. Last writer wins", "Each client acts on a request at once. The application writes the last message."
        )
        naive_result = run_naive_scenario(naive_settings, bootstrap, printer.print_step)
        printer.print_heading(
            "2. Fenced", "Clients act only on committed decisions. The application writes the committed result."
        )
        processor.wait_ready()
        fenced_result = run_fenced_scenario(fenced_settings, bootstrap, processor, printer.print_step)
        processor.stop()
        return collect_evidence(fenced_settings, bootstrap, naive_result, fenced_result)


def _print_conclusion(evidence: DemoEvidence, printer: DemoPrinter) -> None:
    counts = evidence.proof.counts
    printer.print()
    printer.print("What is left", "bold")
    printer.print(" without the fence")
    printer.print_checks([evidence.naive_check])
    printer.print(" with it")
    printer.print_checks(evidence.fenced_checks)
    printer.print(
        f" and of all {counts['inputs']} inputs and {counts['decisions']} decisions, read back from the topics:"
    )
    printer.print_checks(evidence.audit_checks)
    for finding in evidence.proof.findings:
        printer.print(f"  {finding}", "red")
    for head in evidence.proof.heads:
        printer.print(f"       chain of decisions[{head.partition}] at seq {head.seq}: {head.decisions[:16]}…")
    printer.print()
    if evidence.is_proven:
        printer.print("PROVEN: the ghost write happened without the fence, and did not happen with it.", "bold green")
    else:
        printer.print("NOT PROVEN: see what is marked NO above.", "bold red")
