"""Runs the workload through one fence on a real log, and prints the resident memory of this process. Needs Linux.

Exits with 1 if the backend differs from what the callers were told, or if the second half adds more than 5%.
After SIGTERM it begins no more conversations, and judges the run so far.
"""

import argparse
import asyncio
import logging
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from epochfence.clients import connect
from epochfence.settings import Settings, load_settings
from epochfence.testing.real_cluster import run_real_cluster
from tests.support.soak.census import take_census
from tests.support.soak.workload import Workload, kind_of

_MAX_GROWTH = 0.05
_SAMPLES = 40


def resident_mib() -> float:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


async def print_memory(workload: Workload, orders: int) -> list[float]:
    """Print a line after each fortieth of the orders. Returns the resident memory of each line."""
    began_s = time.monotonic()
    samples = []
    print(f"{'orders':>9} {'seconds':>8} {'CPU, s':>7} {'RSS, MiB':>9}")
    for sample in range(_SAMPLES + 1):
        while workload.started < orders * sample // _SAMPLES:
            if workload.is_stopped:
                return samples
            await asyncio.sleep(0.1)
        samples.append(resident_mib())
        elapsed_s = time.monotonic() - began_s
        print(f"{workload.started:9,} {elapsed_s:8.0f} {time.process_time():7.0f} {samples[-1]:9.1f}", flush=True)
    return samples


async def soak(settings: Settings, options: argparse.Namespace) -> bool:
    """Returns whether the run has passed."""
    workload = Workload(options.calls)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, setattr, workload, "is_stopped", True)
    async with connect(settings) as connection, workload.open(connection, options.journal) as fence:
        samples, _ = await asyncio.gather(
            print_memory(workload, options.calls), workload.run(options.calls, options.at_once)
        )
        print("references at the end, by owner:")
        for owner, references in take_census([fence], without=[workload]).most_common(20):
            print(f"{references:9,} {owner}")
    print(", ".join(f"{number:,} {what}" for what, number in sorted(workload.counts.items())))
    wrong = workload.wrong_orders()
    print(f"{len(wrong):,} orders differ from what their callers were told")
    for order in wrong[:20]:
        print(f"  {order} ({kind_of(order)}): {workload.effects[order]} effects, told of {workload.told[order]}")
    second_half = samples[(len(samples) - 1) // 2 :]
    growth = max(second_half) / second_half[0] - 1
    print(f"the second half has added {growth:.1%}")
    return not wrong and growth <= _MAX_GROWTH


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.soak", description=__doc__)
    parser.add_argument(
        "--calls", type=int, default=1_000_000, help="a run must be twice as long as the caches need to fill"
    )
    parser.add_argument("--at-once", type=int, default=200, help="conversations at a time")
    parser.add_argument("--retention-ms", type=int, default=120_000)
    parser.add_argument("--kafka", metavar="HOST:PORT", help="a broker for temporary topics. Default: a temporary file")
    parser.add_argument("--journal", metavar="PATH")
    parser.add_argument("--log", metavar="PATH", default=os.devnull, help="a file for the errors that the agent logs")
    options = parser.parse_args()
    logging.basicConfig(level=logging.ERROR, filename=options.log)
    with ExitStack() as stack:
        if options.kafka is None:
            folder = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
            settings = load_settings(log=f"file:{folder}/soak.epochfence", retention_ms=options.retention_ms)
        else:
            settings = load_settings(
                bootstrap_servers=options.kafka, topic_prefix=f"soak-{os.getpid()}.", retention_ms=options.retention_ms
            )
            stack.enter_context(run_real_cluster(settings, options.kafka))
        return 0 if asyncio.run(soak(settings, options)) else 1


if __name__ == "__main__":
    sys.exit(main())
