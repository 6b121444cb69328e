"""The table of figures: lines for a person while it runs, and the page README.md beside this file."""

import os
import platform
import re
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import confluent_kafka

from epochfence.broker.java import read_pom
from tests.chaos.stage import Outcome
from tests.support.processes.verbs import ROOT

PAGE = Path(__file__).with_name("README.md")
HEAD = (
    "| fault | inputs | findings | first decision, s | every partition, s | remark |",
    "|---|---|---|---|---|---|",
)
_PART = ("<!-- made by `{0}` -->", "<!-- end of what `{0}` makes -->")
_SOURCE_PATHS = ("processor", "schemas", "topics", "hatch_build.py", ":(exclude)*.md")
_UNCOMMITTED = "uncommitted"


def fetch_source_commit() -> str:
    """The newest commit that changed the source, or "uncommitted" if no commit has the source as it is."""
    try:
        changes = _query_source("status", "--porcelain")
        commit = _query_source("log", "-1", "--format=%H")
    except (subprocess.CalledProcessError, FileNotFoundError):
        return _UNCOMMITTED
    return _UNCOMMITTED if changes or not commit else commit[:8]


def _query_source(*git_arguments: str) -> str:
    command = ["git", *git_arguments, "--", *_SOURCE_PATHS]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout


def line(outcome: Outcome) -> str:
    """One row, as Markdown."""
    if outcome.failed:
        return f"| {outcome.fault} | – | **not judged** | – | – | FAILED: {outcome.failed} |"
    counts = {"lost": outcome.lost, "doubled": outcome.doubled, "contradicted": outcome.contradicted}
    judged = ", ".join(f"{count} {kind}" for kind, count in counts.items() if count) or "0"
    first, every = _seconds(outcome.first_s), _seconds(outcome.all_s)
    if outcome.limit_s is not None:
        first += f" (limit {outcome.limit_s:.0f})"
    return f"| {outcome.fault} | {outcome.inputs:,} | {judged} | {first} | {every} | {outcome.remark} |"


def _seconds(value: float | None) -> str:
    return "–" if value is None else f"{value:.1f}"


def _short(outcome: Outcome, source: str) -> str:
    """A row for the page. What a processor did after the fault is for the person at the terminal."""
    if outcome.ok:
        hidden = ("kept running", "exit code", "its parent")
        remark = "; ".join(part for part in outcome.remark.split("; ") if not part.startswith(hidden))
        result = [_seconds(outcome.first_s), _seconds(outcome.all_s), remark]
    else:
        found, first = line(outcome).split(" | ")[2:4]
        result = [FAILED, "", outcome.failed or f"findings: {found}; first decision: {first}"]
    cells = [outcome.fault, source, f"{datetime.now(UTC):%Y-%m-%d}", *result]
    return f"| {' | '.join(cell.replace('|', '/') for cell in cells)} |".replace("|  |", "| |")


FAILED = "**failed**"
_SHORT_HEAD = (
    "| fault | source | last run | first decision, s | every partition, s | remark |",
    "|---|---|---|---|---|---|",
)


def up_to_date(source: str) -> set[str]:
    """The faults whose row on the page has passed on this commit of the source."""
    if source == _UNCOMMITTED:
        return set()
    cells = {fault: row.split(" | ") for fault, row in _rows("make chaos").items()}
    return {fault for fault, row in cells.items() if row[1] == source and row[3] != FAILED}


def as_markdown(outcomes: list[Outcome]) -> str:
    """The whole table."""
    return "\n".join([*HEAD, *map(line, outcomes)])


_MUTANTS_HEAD = (
    "| fault in the engine | scenario | findings without the fault | findings with it |",
    "|---|---|---|---|",
)


def write(outcomes: list[Outcome], order: list[str], source: str) -> None:
    """Put the rows into README.md. Rows of other faults stay as they are, or say that they were never run.

    `order`: all faults, as they stand in the table.
    """
    never = {fault: f"| {fault} | – | never | – | – | |" for fault in order}
    renewed = {outcome.fault: _short(outcome, source) for outcome in outcomes}
    brokers = "three brokers, or one if the row says so"
    _put("make chaos", _SHORT_HEAD, never | _rows("make chaos") | renewed, order, brokers)


def write_mutants(rows: dict[str, str], order: list[str]) -> None:
    """The same for the mutated engines."""
    _put("make chaos-mutants", _MUTANTS_HEAD, rows, order, "three brokers")


def write_backlog(text: str) -> None:
    """The lines about a long backlog."""
    _replace("make chaos-backlog", text)


def write_conversation_row(head: tuple[str, ...], row: str) -> None:
    """Replace the row of the same run, which its first four cells name."""
    command = "make chaos-conversations"
    rows = {tuple(one.split(" | ")[:4]): one for one in [*_read_lines(command)[1:], row]}
    _replace(command, "\n".join([*head, *rows.values()]), "one broker")


def has_conversation_run_passed(first_cells: list[str], source: str) -> bool:
    """Whether the row that begins with these cells has passed on this commit of the source."""
    if source == _UNCOMMITTED:
        return False
    begin, end = f"| {' | '.join(first_cells)} |", f"| {source} |"
    return any(row.startswith(begin) and row.endswith(end) for row in _read_lines("make chaos-conversations"))


def _read_lines(command: str) -> list[str]:
    """The heading and the rows that the command has written."""
    begin, end = (part.format(command) for part in _PART)
    made = PAGE.read_text("utf-8").split(begin)[1].split(end)[0]
    return re.findall(r"^\| .+ \|$", made, re.MULTILINE)


def _rows(command: str) -> dict[str, str]:
    """Those lines by their first cell."""
    return {row.split(" | ")[0].removeprefix("| "): row for row in _read_lines(command)}


def _put(command: str, head: tuple[str, ...], new: dict[str, str], order: list[str], brokers: str) -> None:
    rows = _rows(command) | new
    _replace(command, "\n".join([*head, *(rows[name] for name in order if name in rows)]), brokers)


def _replace(command: str, text: str, brokers: str = "three brokers") -> None:
    begin, end = (part.format(command) for part in _PART)
    before, rest = PAGE.read_text("utf-8").split(begin)
    _, after = rest.split(end)
    PAGE.write_text(f"{before}{begin}\n\n{circumstances(brokers)}\n\n{text}\n\n{end}{after}", "utf-8")


def circumstances(brokers: str = "three brokers") -> str:
    """Where and when, for a reader of the figures."""
    kafka = re.search(rb"<kafka.version>(.*)</kafka.version>", read_pom())
    busy, day = os.getloadavg()[2], datetime.now(UTC)
    return (
        f"{day:%Y-%m-%d}, {os.cpu_count()} cores, load average {busy:.0f}; "
        f"Apache Kafka {kafka[1].decode() if kafka else '?'}, {brokers}; Python {platform.python_version()}, "
        f"confluent-kafka {confluent_kafka.version()}"
        f"{'' if os.environ.get('EPOCHFENCE_TEST_PACKAGE') else '; the processor is not compiled'}."
    )
