"""How long an agent waits for a fenced tool that does nothing: one call after the other.

The log is a file that is deleted afterwards, or a cluster where a processor runs. It prints one JSON object of
milliseconds. With --against, it compares this tree with a commit, and exits with 1 if a ratio is over its limit.

    python -m bench.calls.agent_latency [--calls 500] [--bootstrap-servers HOST:PORT --prefix PREFIX]
    python -m bench.calls.agent_latency --against 587c0d2 [--conversation 10000]
"""

import argparse
import asyncio
import json
import tempfile
import time

from bench.calls import release_comparison
from bench.calls.client_latency import quantiles
from bench.harness.report import positive
from epochfence.agents import Fence, fenced
from epochfence.settings import Settings, load_settings

CALLS = 500
_WARM_UP = 50


@fenced(undo=None, key=None)
async def nothing(number: int) -> None:
    """A tool."""


async def measure(log: str | Settings, calls: int) -> dict[str, float]:
    """The quantiles of so many calls."""
    took = []
    async with Fence.open([nothing], connection=log, name=None) as fence:
        for number in range(calls + _WARM_UP):
            with fence.step(f"bench {time.time_ns()}", step=number, tool_call_id="call_0"):
                before = time.perf_counter()
                await nothing(number)
                took.append(time.perf_counter() - before)
    return quantiles(took[_WARM_UP:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=positive, default=CALLS)
    parser.add_argument("--bootstrap-servers")
    parser.add_argument("--prefix")
    parser.add_argument("--against", metavar="COMMIT")
    parser.add_argument("--conversation", type=int, default=10_000, help="calls in the long conversation of --against")
    given = parser.parse_args()
    if given.calls < 2:
        parser.error("--calls must be at least 2")
    if given.against:
        cluster = {"bootstrap_servers": given.bootstrap_servers, "topic_prefix": given.prefix}
        rows = release_comparison.compare(
            given.against, given.calls, given.conversation, cluster if given.bootstrap_servers else None
        )
        print(release_comparison.render(rows), release_comparison.imports(given.against), sep="\n\n")
        raise SystemExit(0 if all(row.is_within_limit for row in rows) else 1)
    if given.bootstrap_servers:
        settings = load_settings(bootstrap_servers=given.bootstrap_servers, topic_prefix=given.prefix)
        print(json.dumps(asyncio.run(measure(settings, given.calls))))
        return
    with tempfile.TemporaryDirectory() as folder:
        print(json.dumps(asyncio.run(measure(f"file:{folder}/agent.epochfence", given.calls))))


if __name__ == "__main__":
    main()
