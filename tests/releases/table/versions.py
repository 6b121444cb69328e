"""Plays the table on each version, in a process of its own, and compares the outcomes."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.releases.earlier_version import (
    VERSION_0_4_0,
    VERSION_0_5_0,
    VERSION_0_6_0,
    VERSION_0_7_0,
    VERSION_0_7_1,
    VERSION_0_8_0,
    VERSION_0_9_0,
    environment_of,
    unpack_commit,
)
from tests.releases.table.cache import play_once
from tests.releases.table.corrections import CORRECTIONS
from tests.releases.table.outcome import Answer, Loss, Outcome, losses, silent_mistakes
from tests.support.processes.verbs import ROOT

RELEASES = {
    "0.4.0": VERSION_0_4_0,
    "0.5.0": VERSION_0_5_0,
    "0.6.0": VERSION_0_6_0,
    "0.7.0": VERSION_0_7_0,
    "0.7.1": VERSION_0_7_1,
    "0.8.0": VERSION_0_8_0,
    "0.9.0": VERSION_0_9_0,
}
THIS_TREE = "this tree"
TIMEOUT_S = 800

Table = dict[str, dict[str, Outcome]]
"""version -> row -> outcome"""


def play_on(package: Path, patterns: Sequence[str]) -> str:
    """Returns the outcomes as JSON."""
    command = [sys.executable, "-m", "tests.releases.table.play", *patterns]
    environment = {**environment_of(package), "PYTHONHASHSEED": "0"}
    process = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert process.returncode == 0, process.stderr[-8000:]
    report = json.loads(process.stdout)
    assert Path(report["package"]).is_relative_to(package)
    return json.dumps(report["outcomes"])


def parse_outcomes(report: str) -> dict[str, Outcome]:
    return {
        row: Outcome(effects, [Answer(*answer) for answer in answers], alerts, waited_s)
        for row, (effects, answers, alerts, waited_s) in json.loads(report).items()
    }


def play_table(patterns: Sequence[str] = ()) -> Table:
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        reports = {}
        for release, commit in RELEASES.items():
            play = partial(play_on, unpack_commit(commit, Path(folder, release)), patterns)
            reports[release] = pool.submit(play) if patterns else pool.submit(play_once, commit, play)
        reports[THIS_TREE] = pool.submit(play_on, ROOT / "processor", patterns)
    return {version: parse_outcomes(report.result()) for version, report in reports.items()}


def regressions(table: Table, version: str, release: str) -> dict[str, set[Loss]]:
    """The rows that are worse on `version` than on `release`, with the losses that no correction excuses."""
    found = {}
    for row, released in table[release].items():
        excused = [correction.excused(release, row) for correction in CORRECTIONS]
        if unexcused := losses(table[version][row], released).difference(*excused):
            found[row] = unexcused
    return found


def complaints(table: Table) -> dict[str, list[str]]:
    """For each row in which this tree has a regression, a line per release."""
    found: dict[str, list[str]] = {}
    for release in RELEASES:
        for row, unexcused in regressions(table, THIS_TREE, release).items():
            found.setdefault(row, []).append(f"WORSE than {release}: {', '.join(sorted(unexcused))}")
    return found


def describe(table: Table, row: str, remarks: Sequence[str]) -> str:
    lines = [row]
    for version, outcomes in table.items():
        if row in outcomes:
            mark = " (wrong in silence)" if silent_mistakes(outcomes[row]) else ""
            lines.append(f"{version:<10}{outcomes[row]}{mark}")
    return "\n  ".join([*lines, *remarks])
