"""How long partitions get no decision when a second worker joins, is stopped, or is killed.

python -m bench rebalance
"""

import os
import signal
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition

from bench.harness import machine
from bench.harness.made_table import write
from bench.harness.processes import Running, running
from bench.harness.report import Cell, count, figure, table
from bench.harness.stage import Stage, broker, new_stage
from epochfence.log.kafka.options import reader_config, sender_config
from epochfence.log.topics import topic_name
from epochfence.protocol.conventions.questions import question_event
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import partition_of

_CALLS = (100_000, 1_000_000)
_KEPT, _MOVED = (0, 1), (2, 3)
"""The range assignor gives the first partitions to the slot whose name sorts first."""
_ASK_EVERY_S = 0.05
_WITHIN_S = 120.0


class Probe:
    """Sends questions to every partition, and notes the longest time between two decisions of each."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._decided_at_s = [0.0] * stage.partitions
        self._longest_s = [0.0] * stage.partitions
        self.over = threading.Event()

    def run(self) -> None:
        stage = self._stage
        call_ids = {partition_of(str(number).encode(), stage.partitions): str(number) for number in range(100)}
        producer = Producer(sender_config(stage.settings, stage.bootstrap))
        with closing(Consumer(reader_config(stage.settings, stage.bootstrap))) as consumer:
            consumer.assign([TopicPartition(topic_name(stage.prefix, "decisions"), number, 0) for number in call_ids])
            while not self.over.is_set():
                for call_id in call_ids.values():
                    question = encode_event(question_event("probe", call_id, "bench", wall_clock_ms()))
                    producer.produce(topic_name(stage.prefix, "timeouts"), question, call_id.encode())
                producer.poll(0)
                for message in consumer.consume(10_000, _ASK_EVERY_S):
                    if message.error() is None:
                        self._note_decision(message.partition() or 0)
        producer.flush()

    def _note_decision(self, number: int) -> None:
        now_s = time.monotonic()
        self._longest_s[number] = max(self._longest_s[number], now_s - self._decided_at_s[number])
        self._decided_at_s[number] = now_s

    def stalls_s(self, worker: Running, readies: int) -> tuple[float, float]:
        """Wait for the worker's `ready` and for later decisions. Returns the kept and the moved partitions' stall."""
        began_s = ready_at_s = time.monotonic()
        while min(self._decided_at_s) <= ready_at_s:
            if time.monotonic() - began_s > _WITHIN_S:
                raise SystemExit(f"the rebalance does not end: {worker.last_words()}")
            time.sleep(_ASK_EVERY_S)
            if worker.readies() < readies:
                ready_at_s = time.monotonic()
        longest_s, self._longest_s = self._longest_s, [0.0] * self._stage.partitions
        return max(longest_s[number] for number in _KEPT), max(longest_s[number] for number in _MOVED)


@contextmanager
def _probing(stage: Stage) -> Iterator[Probe]:
    probe = Probe(stage)
    with ThreadPoolExecutor(1) as thread:
        probing = thread.submit(probe.run)
        try:
            yield probe
        finally:
            probe.over.set()
            probing.result()


def _worker(stage: Stage, directory: Path, slot: str) -> AbstractContextManager[Running]:
    options = ["--slot", slot, "--worker", "0", "--metrics-address", "", *stage.where]
    defaults = {
        "EPOCHFENCE_SESSION_TIMEOUT_MS": str(stage.settings.session_timeout_ms),
        "EPOCHFENCE_TRANSACTION_TIMEOUT_MS": str(stage.settings.transaction_timeout_ms),
    }
    return running(slot, [sys.executable, "-m", "epochfence", "run", *options], directory, 1, defaults)


def measure(stage: Stage, directory: Path, rounds: int) -> dict[str, list[tuple[float, float]]]:
    """The stalls of each event. One table and one staying worker serve all rounds."""
    stalls = defaultdict(list)
    with _worker(stage, directory, "a") as staying, _probing(stage) as probe:
        probe.stalls_s(staying, 1)
        for event, ending in [("SIGTERM", signal.SIGTERM), ("`kill -9`", signal.SIGKILL)] * rounds:
            readies = staying.readies()
            with _worker(stage, directory, "b") as guest:
                stalls["join"].append(probe.stalls_s(staying, readies + 1))
                os.kill(guest.pids[0], ending)
                stalls[event].append(probe.stalls_s(staying, readies + 2))
    return stalls


def section(rounds: int, few: bool) -> str:
    """For the page."""
    rows: list[list[Cell]] = []
    busy_shares = []
    with broker() as (bootstrap, directory):
        for calls in (1_000,) if few else _CALLS:
            stage = new_stage("rebalance", bootstrap)
            write(stage, calls, closed=True, body_bytes=64)
            busy_shares.append(machine.busy_share())
            for event, stalls in measure(stage, directory, rounds).items():
                rows.append([calls, event, *(figure(of_kind) for of_kind in zip(*stalls, strict=True))])
            busy_shares.append(machine.busy_share())
    conditions = machine.conditions(busy_shares, if_busy="which lengthens these times")
    head = ["closed calls in the table", "event", "kept partitions, s", "moved partitions, s"]
    return f"{table(head, rows)}\n{count(rounds, 'round')}. {conditions}"
