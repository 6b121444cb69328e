"""A long backlog, and a slow cluster: the processor's memory stays bounded, and nothing is lost.

    python -m tests.chaos.backlog [--events 10000000] [--slow 200000] [--write]

The events leave no state behind (they name calls that there are not), so that what grows would be the backlog's. The
slow part runs by way of the proxy. Exit code 1 if memory passes the limit, or a record has not exactly one decision.
"""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import Producer

from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS
from tests.chaos import table
from tests.chaos.harness import proxied_cluster
from tests.chaos.proxy import Proxy
from tests.support.logs import builders
from tests.support.processes.processor_process import RunningProcessor
from tests.support.servers.cluster import Cluster, unique_prefix
from tests.support.servers.sandbox import Sandbox

WORKSHOP = Path(__file__).resolve().parents[2] / "var" / "chaos-backlog"
LIMIT_MIB = 400
"""What client_config.py and worker.py allow for read-ahead, merges and a transaction, and an interpreter."""
EARLY = 1_000_000
GROWTH_MAX = 1.2
"""From the first million decisions on, memory may be so many times what it was."""
PARTITIONS = 4
_HEAD = (
    "| what | events | decisions | events/s | memory in the first million, MiB | most memory, MiB |",
    "|---|---|---|---|---|---|",
)
_CALL_IDS = 1_000
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_SLOW_BYTES_A_SECOND = 2_000_000.0
_SLOW_DELAY_S = 0.02


def fill(sandbox: Sandbox, count: int) -> None:
    """Send so many events, a quarter into each input."""
    config = {"bootstrap.servers": sandbox.bootstrap, "partitioner": "murmur2_random", "acks": "all"}
    sender = Producer({**config, "linger.ms": 20, "compression.type": "lz4", "queue.buffering.max.messages": 500_000})
    values = []
    for number in range(_CALL_IDS):
        name = f"nobody-{number}"
        events = (
            builders.call(call_id=name, timeout_ms=0),
            builders.timeout(1, call_id=name, incarnation=0),
            builders.result(1, call_id=name),
            builders.compensation(1, call_id=name),
        )
        values += [
            (sandbox.prefix + TOPIC_BY_EVENT_CLASS[type(event)], encode_event(event), name.encode()) for event in events
        ]
    for number in range(count):
        topic, value, key = values[number % len(values)]
        while True:
            try:
                sender.produce(topic, value, key)
                break
            except BufferError:
                sender.poll(0.1)
    assert sender.flush(120) == 0


class Measured:
    """What a processor took to work a backlog off."""

    def __init__(self, processor: RunningProcessor) -> None:
        self._processor = processor
        self.most_mib = 0.0
        self.early_mib = 0.0
        """The most until the first million was decided."""
        self.seconds = 0.0

    def until_decided(self, sandbox: Sandbox, count: int) -> None:
        """Sample its memory until all is decided."""
        first, seen, moved = time.monotonic(), 0, time.monotonic()
        while seen < count:
            now = sum(sandbox.end("decisions", number, committed=True) for number in range(PARTITIONS))
            # Each commit adds a control record to a partition, so an end is a little more than its decisions.
            if now > seen:
                seen, moved = now, time.monotonic()
            elif time.monotonic() - moved > 60:
                raise AssertionError(f"{seen} of {count} and no more for 60 s{self._processor.excerpt()}")
            self.most_mib = max(self.most_mib, self._resident_mib())
            if seen <= EARLY:
                self.early_mib = self.most_mib
            time.sleep(0.2)
        self.seconds = time.monotonic() - first

    @property
    def is_bounded(self) -> bool:
        """Whether memory is within its limit, and does not grow with what there is to do."""
        return self.most_mib <= min(LIMIT_MIB, GROWTH_MAX * self.early_mib)

    def _resident_mib(self) -> float:
        pages = int(Path(f"/proc/{self._processor.pid}/statm").read_text().split()[1])
        return pages * _PAGE_BYTES / (1 << 20)


@contextmanager
def _sandbox(bootstrap: str) -> Iterator[Sandbox]:
    with tempfile.TemporaryDirectory(prefix="epochfence-backlog-") as directory:
        cluster = Cluster(bootstrap, "three brokers")
        with Sandbox(
            cluster, unique_prefix(), Path(directory), partitions=PARTITIONS, transaction_timeout_ms=10_000
        ) as c:
            yield c.apply()


def work_off(bootstrap: str, count: int, of: Cluster | None = None) -> tuple[Measured, int]:
    """A backlog of so many events. Returns what was measured, and how many committed decisions there are."""
    with _sandbox(bootstrap) as sandbox:
        fill(sandbox, count)
        processor = sandbox.processor(of=of)
        processor.start()
        processor.wait_ready()
        measured = Measured(processor)
        measured.until_decided(sandbox, count)
        sandbox.wait_decided(count, processor)
        assert processor.stop() == 0, processor.excerpt()
        return measured, sandbox.decided()


def row(what: str, count: int, measured: Measured, decided: int) -> str:
    rate = count / measured.seconds
    return f"| {what} | {count:,} | {decided:,} | {rate:,.0f} | {measured.early_mib:,.0f} | {measured.most_mib:,.0f} |"


def main() -> int:
    """0: bounded, and each event has its decision."""
    parser = argparse.ArgumentParser(description="A long backlog.")
    parser.add_argument("--events", type=int, default=10_000_000)
    parser.add_argument("--slow", type=int, default=200_000)
    parser.add_argument("--write", action="store_true", help="write the figures to README.md here")
    options = parser.parse_args()
    with proxied_cluster(WORKSHOP) as (brokers, proxy):
        parts = [
            ("a backlog", options.events, None),
            (_slow(proxy), options.slow, Cluster(proxy.bootstrap_servers, "slow")),
        ]
        rows, good = [*_HEAD], True
        for what, count, of in parts:
            measured, decided = work_off(brokers.bootstrap_servers, count, of)
            rows.append(row(what, count, measured, decided))
            print(rows[-1], flush=True)
            good = good and decided == count and measured.is_bounded
    if options.write:
        table.write_backlog("\n".join(rows))
    return 0 if good else 1


def _slow(proxy: Proxy) -> str:
    proxy.delay_s, proxy.bytes_a_second = _SLOW_DELAY_S, _SLOW_BYTES_A_SECOND
    return f"brokers at {_SLOW_BYTES_A_SECOND / 1e6:.0f} MB/s a connection and {_SLOW_DELAY_S * 1000:.0f} ms each way"


if __name__ == "__main__":
    sys.exit(main())
