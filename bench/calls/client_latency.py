"""How long a planner waits: from open() to the permit, and from complete() to the decision, at a steady rate.

Open loop: calls begin on a fixed schedule, so that a stall is felt by every call that would have begun meanwhile.
Prints one JSON object; times are milliseconds. It needs a broker and a processor that run:

    python -m bench.calls.client_latency --calls-per-s 500 --seconds 10
"""

import argparse
import asyncio
import json
import statistics
import time
from collections.abc import Sequence

from bench.harness.report import positive
from epochfence.clients.connections.opening import connect
from epochfence.clients.outcomes import Committed, Permit
from epochfence.clients.planner import Planner
from epochfence.settings import load_settings


def quantiles(samples_s: Sequence[float]) -> dict[str, float]:
    """p50, p99, p99.9 and the largest, in ms."""
    cuts = statistics.quantiles(samples_s, n=1000, method="inclusive")
    named = {"p50": cuts[499], "p99": cuts[989], "p99.9": cuts[998], "max": max(samples_s)}
    return {name: round(value * 1000, 3) for name, value in named.items()}


async def measure(calls_per_s: int, seconds: float, prefix: str | None, bootstrap: str | None) -> dict[str, object]:
    """Run it. Calls of the first second are not counted: everybody is still connecting."""
    opens: list[float] = []
    answers: list[float] = []
    settings = load_settings(topic_prefix=prefix, bootstrap_servers=bootstrap)
    async with connect(settings) as connection, Planner(connection, "bench") as planner:

        async def one(counted: bool) -> None:
            before = time.perf_counter()
            permit = await planner.open("bench", b"x" * 200)
            assert isinstance(permit, Permit), permit
            opened = time.perf_counter()
            outcome = await planner.complete(permit, b"y" * 200)
            assert isinstance(outcome, Committed), outcome
            if counted:
                opens.append(opened - before)
                answers.append(time.perf_counter() - opened)

        begin = time.perf_counter()
        tasks = []
        for number in range(int(calls_per_s * (seconds + 1))):
            due = begin + number / calls_per_s
            if due > time.perf_counter():
                await asyncio.sleep(due - time.perf_counter())
            tasks.append(asyncio.ensure_future(one(number >= calls_per_s)))
        await asyncio.gather(*tasks)
        elapsed = time.perf_counter() - begin
    return {
        "calls_per_s": calls_per_s,
        "achieved_calls_per_s": round(len(tasks) / elapsed),
        "open_to_permit_ms": quantiles(opens),
        "result_to_decision_ms": quantiles(answers),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls-per-s", type=positive, default=500)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--prefix")
    parser.add_argument("--bootstrap-servers")
    given = parser.parse_args()
    found = asyncio.run(measure(given.calls_per_s, given.seconds, given.prefix, given.bootstrap_servers))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
