"""`make bench`: all of it on one machine in one go, half an hour; --write puts it into docs/performance.md.

python -m bench [--write] [--small]      # --small: the same with a few events, to see that it works
"""

import argparse
import json
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from bench import agreement, check, file_log, latency, machine, report, scale, throughput
from bench.contestants import profiled
from bench.processes import ROOT
from bench.profile_stages import profile
from bench.stage import broker, new_stage
from bench.throughput import measure
from bench.workload import LARGE, SMALL, records

_KEPT = ROOT / "build" / "bench.json"


@dataclass(frozen=True)
class Size:
    """How much of everything."""

    events: int
    large_events: int
    rounds: int
    agreement_events: int
    rates: list[int]
    latency_s: float
    calls: list[int]
    scale_events: int
    file_calls: list[int]
    stage_events: int


WHOLE = Size(1_000_000, 120_000, 3, 40_000, latency.RATES, 4.0, scale.CALLS, 50_000, [0, 100_000], 200_000)
FEW = Size(30_000, 8_000, 2, 30_000, [100, 1_000], 1.0, [1_000, 10_000], 6_000, [0, 2_000], 20_000)


def bench(size: Size) -> dict[str, Any]:
    """Everything, as one JSON object."""
    began = time.monotonic()
    found: dict[str, Any] = {"machine": machine.described(), "rounds": size.rounds}
    with broker() as (bootstrap, directory):
        _say("does Kafka Streams decide the same?")
        compared, differences = agreement.compare(bootstrap, directory, size.agreement_events)
        found["agreement"] = {"compared": compared, "differences": differences[:20]}
        _say("throughput")
        mixes = {SMALL: size.events, LARGE: size.large_events}
        runs = throughput.bench(throughput.contestants(), mixes, size.rounds, bootstrap, directory)
        found["throughput"] = throughput.summary(runs)
        _say("where the time of a run goes")
        found["parts"] = parts(bootstrap, directory, size.stage_events)
        _say("latency")
        found["latency"] = latency.bench(size.rates, size.rounds, size.latency_s, bootstrap, directory)
    _say("where the time of a decision goes")
    found["stages"] = {mix.name: profile(mix, size.stage_events // 2, 3) for mix in (SMALL, LARGE)}
    _say("scale")
    with broker() as (bootstrap, directory):
        found["scale"] = scale.bench(size.calls, size.scale_events, bootstrap, directory)
    _say("a log in a file")
    found["file"] = file_log.bench(size.file_calls)
    found["minutes"] = (time.monotonic() - began) / 60
    return found


def parts(bootstrap: str, directory: Path, events: int) -> dict[str, Any]:
    """A run of ours with clocks at its parts."""
    stage = new_stage("parts", bootstrap)
    stage.fill(records(SMALL, events, start_ms=time.time_ns() // 1_000_000))
    file = directory / "parts.json"
    measure(stage, profiled(file), SMALL, events, directory)
    told: dict[str, Any] = json.loads(file.read_text())
    return {"events": events, **told}


def _say(line: str) -> None:
    print(f"--- {line}", file=sys.stderr, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true", help="into docs/performance.md and bench/expected.json")
    parser.add_argument("--small", action="store_true", help="few events: the figures mean nothing")
    parser.add_argument("--again", action="store_true", help="write what the last run found, without a run")
    parser.add_argument("--events", type=int, help=f"of the small mix; {WHOLE.events:,} if left out")
    parser.add_argument("--rounds", type=int, help=f"{WHOLE.rounds} if left out")
    given = parser.parse_args()
    size = FEW if given.small else WHOLE
    if given.events:
        share = given.events / size.events
        size = replace(size, events=given.events, large_events=round(size.large_events * share))
    size = replace(size, rounds=given.rounds or size.rounds)
    found = json.loads(_KEPT.read_text()) if given.again else bench(size)
    _KEPT.parent.mkdir(exist_ok=True)
    _KEPT.write_text(json.dumps(found, indent=1) + "\n")
    print(report.render(found), report.file_table(found["file"]), sep="\n")
    if given.write:
        report.write(found)
        if not given.again:
            _say("what the guard expects")
            check.write(check.measured())


if __name__ == "__main__":
    main()
