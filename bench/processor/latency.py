"""From append to the decision's visibility for a read_committed reader, beside a bare transaction and Kafka Streams.

Open loop: events begin on a fixed schedule, so that a stall is felt by every event that would have begun meanwhile.
Each program is warmed up first with events that are not counted. Each decision is checked. A rate at which decisions
come ever later is no rate for that program.

A broker keeps getting faster for minutes, and by more than the programs differ. So all programs stay running, and get
their load one at a time, in short rounds with a rotating order.

    python -m bench latency
"""

import math
import statistics
import tempfile
import time
import uuid
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Consumer, Producer, TopicPartition

from bench.calls.client_latency import quantiles
from bench.harness import machine
from bench.harness.backlog import WrongRunError
from bench.harness.contestants import Contestant, kafka_streams, ours, pass_through
from bench.harness.processes import running
from bench.harness.report import Cell, cell, count, figure, table
from bench.harness.stage import Stage, broker, new_stage
from epochfence.log.kafka.options import low_latency_sender_config, reader_config
from epochfence.log.topics import topic_name
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy, Verdict
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_event
from epochfence.wire.routing import partition_for_key

RATES = [100, 1_000, 10_000]
_STREAMS = "Kafka Streams"
_ROUND_S = 1.5
_UNCOUNTED_S = 0.5
_TIMEOUT_MS = 3_600_000
"""Longer than the bench: no watchdog adds events to those that are counted."""
_WARM_UP_PER_S = 2_000
_WARM_UP_S = 3.0
_JVM_WARM_UP_S = 15.0
_BROKER_ROUND_S = 8.0
_BROKER_MAX_ROUNDS = 12
_STEADY_ROUNDS = 3
_FASTER = 0.93
"""A round counts as faster if its p50 is below this share of the best one before it."""
_LATE_S = 3.0
"""Decisions that come so long after the last event was sent: the contestant does not keep up."""
_PATIENCE_S = 120.0
_POLL_S = 0.02
_LEAST_POLL_S = 0.001
"""A shorter one is none for librdkafka, which counts in ms: the measuring would spin on a core that others need."""


Measured = dict[tuple[int, str], list[dict[str, float] | None]]
"""By rate and program: the quantiles of each round, or None if the program did not keep up."""


class Ready(NamedTuple):
    """A record that only waits to be sent."""

    key: bytes
    value: bytes
    partition: int


def events_in_time(stage: Stage, rate: int, seconds: float, decides: bool) -> list[float] | None:
    """Seconds from when an event was due to when a reader has its decision, of each but the first ones.

    None where the decisions do not keep up with the events. Raises SystemExit where they are wrong or missing.
    """
    producer = Producer(low_latency_sender_config(stage.settings, stage.bootstrap))
    reader = _reader_at_end(stage)
    topic = topic_name(stage.prefix, "tool-calls")
    ready = list(tool_calls(int(rate * (seconds + _UNCOUNTED_S)), stage.partitions))
    total, due, seen = len(ready), dict[bytes, float](), dict[bytes, float]()
    begin = time.perf_counter() + 0.2
    last_due = begin + total / rate
    number = 0
    values = []
    while len(seen) < total:
        now = time.perf_counter()
        while number < total and begin + number / rate <= now:
            key, value, partition = ready[number]
            due[key] = begin + number / rate
            producer.produce(topic, value, key, partition)
            number += 1
        producer.poll(0)
        next_due_s = begin + number / rate - time.perf_counter() if number < total else _POLL_S
        wait_s = min(_POLL_S, max(_LEAST_POLL_S, next_due_s))
        first = reader.poll(wait_s)
        for message in [] if first is None else [first, *reader.consume(5_000, 0)]:
            key = message.key() or b""
            if message.error() is None and key in due:
                seen[key] = time.perf_counter()
                values.append(message.value())
        if time.perf_counter() > last_due + _PATIENCE_S:
            raise SystemExit(f"{stage.prefix}: {total - len(seen)} of {total} decisions did not come")
    reader.close()
    if decides:
        _check(values, total)
    if max(seen.values()) > last_due + _LATE_S:
        return None
    return [seen[key] - at for key, at in due.items() if at >= begin + _UNCOUNTED_S]


def _check(values: Iterable[bytes | None], calls: int) -> None:
    decoder = OutputDecoder(NoLookup())
    verdicts = [decoder.decode_decision(value).verdict for value in values]
    if verdicts != [Verdict.OPEN] * calls:
        raise WrongRunError(f"{calls} calls got {len(verdicts)} decisions, and {verdicts.count(Verdict.OPEN)} are OPEN")


def warm_up(stage: Stage, seconds: float) -> None:
    """Events that are not counted: a JVM that has just started is slow, and so are topics that nobody has read yet."""
    events_in_time(stage, _WARM_UP_PER_S, seconds, decides=False)


def warm_broker(bootstrap: str, directory: Path) -> None:
    """Run bare transactions until they stop getting faster.

    A JVM compiles what it does often. In a broker's first seconds, small transactions take ten times as long.
    """
    who, stage = pass_through(), new_stage("warm", bootstrap)
    middles: list[float] = []
    with running(who.name, who.command(stage, directory), directory, who.readies, who.environment):
        while not is_steady(middles) and len(middles) < _BROKER_MAX_ROUNDS:
            times = events_in_time(stage, _WARM_UP_PER_S, _BROKER_ROUND_S, decides=False)
            middles.append(quantiles(times)["p50"] if times else math.inf)
    print(f"the broker's warm-up, p50 in ms: {', '.join(f'{middle:.1f}' for middle in middles)}", flush=True)


class WarmBroker:
    """One broker for consecutive sections that measure latency, because its warm-up takes a minute or more."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._started: tuple[str, Path] | None = None

    def get(self, few: bool) -> tuple[str, Path]:
        """Start it if necessary. Returns its bootstrap servers, and a directory for files."""
        if self._started is None:
            self._started = self._stack.enter_context(broker())
            if not few:
                warm_broker(*self._started)
        return self._started

    def close(self) -> None:
        self._started = None
        self._stack.close()


WARM_BROKER = WarmBroker()


def is_steady(middles: list[float]) -> bool:
    """Whether none of the last rounds was faster than those before them."""
    earlier, last = middles[:-_STEADY_ROUNDS], middles[-_STEADY_ROUNDS:]
    return bool(earlier) and math.isfinite(min(earlier)) and min(last) >= _FASTER * min(earlier)


def _reader_at_end(stage: Stage) -> Consumer:
    reader = Consumer(reader_config(stage.settings, stage.bootstrap))
    partitions = [TopicPartition(topic_name(stage.prefix, "decisions"), n) for n in range(stage.partitions)]
    for partition in partitions:
        partition.offset = reader.get_watermark_offsets(partition, timeout=10)[1]
    reader.assign(partitions)
    return reader


def tool_calls(calls: int, partitions: int) -> Iterator[Ready]:
    now_ms = time.time_ns() // 1_000_000
    for _ in range(calls):
        call_id = uuid.uuid4().hex
        event = ToolCall(
            call_id, call_id, "bench", b"x" * 200, "", _TIMEOUT_MS, Policy.COMPENSATE, Orphans.REPORT, 8, "gateway",
            "bench", now_ms,
        )  # fmt: skip
        key = call_id.encode()
        yield Ready(key, encode_event(event), partition_for_key(key, partitions))


def contestants() -> list[Contestant]:
    """Kafka Streams commits by the clock, and its best interval depends on the rate. So it runs with two."""
    streams = [replace(kafka_streams(1, ms), name=f"{_STREAMS}, {ms} ms") for ms in (1, 10)]
    return [ours(1), pass_through(), *streams]


def section(rounds: int, few: bool) -> str | None:
    """For the page. None on a busy machine."""
    share = 0.1 if few else 1.0
    busy: list[float] = []
    measured: Measured = {}
    bootstrap, directory = WARM_BROKER.get(few)
    programs = deque((who, new_stage("latency", bootstrap)) for who in contestants())
    with ExitStack() as stack:
        for who, stage in programs:
            folder = Path(tempfile.mkdtemp(dir=directory))
            stack.enter_context(running(who.name, who.command(stage, folder), folder, who.readies, who.environment))
            warm_up(stage, share * (_JVM_WARM_UP_S if who.name.startswith(_STREAMS) else _WARM_UP_S))
        for _ in range(rounds):
            busy.append(machine.busy_share())
            for rate, (who, stage) in product(RATES[: 1 if few else None], programs):
                times = events_in_time(stage, rate, share * _ROUND_S, who.decides)
                measured.setdefault((rate, who.name), []).append(quantiles(times) if times else None)
            programs.rotate()
    if not few and not machine.was_quiet(busy):
        return None
    said = f"{count(rounds, 'round')} of {_ROUND_S:g} s. {machine.conditions(busy)}"
    return f"{render(measured)}\n{ratios_to_streams(measured)}\n\n{said}"


def ratios_to_streams(measured: Measured) -> str:
    """A sentence that compares the p50 of epochfence with that of the better commit interval at each rate."""
    p50s = {
        key: statistics.median(one["p50"] if one else math.inf for one in rounds) for key, rounds in measured.items()
    }
    return f"The ratio of epochfence's p50 to the better one of Kafka Streams is {_ratios(p50s, ours(1).name)}."


def _ratios(p50s: dict[tuple[int, str], float], program: str) -> str:
    ratios = []
    for rate in sorted({rate for rate, _ in p50s}):
        best = min(p50 for (at, name), p50 in p50s.items() if at == rate and name.startswith(_STREAMS))
        ratio = p50s[rate, program] / best
        if 0 < ratio < math.inf:
            ratios.append(f"{cell(ratio)} at {rate:,}")
    return f"{', '.join(ratios)} events/s"


def render(measured: Measured) -> str:
    """The table. A bare transaction is the p50 of the pass-through at the same rate."""
    rows: list[list[Cell]] = []
    for (rate, name), found in sorted(measured.items(), key=lambda item: item[0][0]):
        p50, p99 = _times(found)
        if p50 is None and p99 is None:
            continue
        bare = _times(measured[rate, pass_through().name])[0]
        rows.append([rate, name, p50, p99, p50 / bare if isinstance(p50, float) and isinstance(bare, float) else None])
    return table(["events/s", "program", "p50, ms", "p99, ms", "p50 in bare transactions"], rows)


def _times(rounds: list[dict[str, float] | None]) -> list[Cell]:
    if not any(rounds):
        return ["does not keep up", None]
    return [figure(one[name] if one else None for one in rounds) for name in ("p50", "p99")]
