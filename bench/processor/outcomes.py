"""The cost of `epochfence publish --once` with a new state file, on a log that the processor has just decided.

It reads the whole log before it writes, so the whole run counts. A second run, which has nothing to do, gives the cost
of starting and stopping, which is subtracted.
"""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from bench.harness.backlog import Backlog, WrongRunError
from bench.harness.processes import ROOT
from epochfence.log.kafka.propagation import wait_until_propagated
from epochfence.log.topics import OUTCOMES, topic_name
from epochfence.protocol.vocabulary import Verdict


class Run(NamedTuple):
    per_s: float
    cpu_us: float
    peak_mb: float
    began_s: float
    ended_s: float


class _Usage(NamedTuple):
    wall_s: float
    cpu_s: float
    peak_mb: float


def measure(backlog: Backlog, directory: Path) -> Run:
    """Publish to a new topic, which is deleted afterwards. Raises SystemExit if its outcomes are wrong."""
    stage, state = backlog.stage, directory / "outcomes.db"
    state.unlink(missing_ok=True)
    began_s = time.monotonic()
    full = _publish(backlog, state)
    idle = _publish(backlog, state)
    newest = {message.key(): json.loads(message.value() or b"")["outcome"] for message in stage.committed(OUTCOMES)}
    found, expected = Counter(newest.values()), _count_outcomes(backlog)
    if found != expected:
        raise WrongRunError(f"the publisher has written {dict(found)}, not {dict(expected)}")
    topic = topic_name(stage.prefix, OUTCOMES)
    stage.admin.delete_topics([topic])[topic].result()
    wait_until_propagated(lambda: topic not in stage.admin.list_topics(timeout=10).topics)
    per_s = backlog.events / (full.wall_s - idle.wall_s)
    return Run(per_s, (full.cpu_s - idle.cpu_s) / backlog.events * 1e6, full.peak_mb, began_s, began_s + full.wall_s)


def _publish(backlog: Backlog, state: Path) -> _Usage:
    command = [sys.executable, "-m", "epochfence", "publish", "--once", "--state", str(state), *backlog.stage.where]
    log = state.with_suffix(".log")
    began_s = time.monotonic()
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output, cwd=ROOT) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"the publisher has failed: {log.read_text()[-2_000:]}")
    return _Usage(time.monotonic() - began_s, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1e3)


def _count_outcomes(backlog: Backlog) -> Counter[str]:
    """The calls have `orphans = REPORT`, so one whose success came late needs a person after its undo."""
    counts = Counter(
        (topic.removeprefix(backlog.stage.prefix), verdict)
        for (topic, _), expected in backlog.expected.items()
        for verdict, _ in expected
    )
    done, reported = counts["results", Verdict.COMMIT], counts["compensations", Verdict.COMMIT]
    being_undone = counts["timeouts", Verdict.FENCE] - reported
    return +Counter({"done": done, "needs a person": reported, "being undone": being_undone})
