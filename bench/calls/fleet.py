"""What history, traffic and other replicas cost a replica on Kafka. It needs Linux.

All figures are bytes, CPU time or counts, so they also hold on a busy machine.
"""

import json
import statistics
import subprocess
import sys
import time
import uuid
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Message, Producer

from bench.harness import machine, report
from bench.harness.contestants import ours
from bench.harness.processes import ROOT, running
from bench.harness.stage import Stage, broker, new_stage
from epochfence.log.kafka.options import sender_config
from epochfence.protocol import ledgers
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

_HISTORY = 10_000
_WAVE = 250
_REPLICAS = 8
_CONTENDING_CALLS = 48
_DECIDED_S = 120.0


class Cost(NamedTuple):
    """What a process has received and used."""

    received_bytes: float
    cpu_s: float


class Replica:
    """A process of fleet_replica.py."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process
        self._total = Cost(0, 0)

    def order(self, calls: int) -> None:
        print(calls, file=self._process.stdin, flush=True)

    def next_cost(self) -> Cost:
        """Wait for its next answer. Returns the cost since the one before."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise SystemExit("a replica has ended early")
        before = self._total
        self._total = Cost(*json.loads(line))
        return Cost(self._total.received_bytes - before.received_bytes, self._total.cpu_s - before.cpu_s)


@contextmanager
def replica(stage: Stage, role: str = "fence") -> Iterator[Replica]:
    command = [sys.executable, "-m", "bench.calls.fleet_replica", role, stage.bootstrap, stage.prefix]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield Replica(process)


class Traffic:
    """Sends the events of fenced calls, without running a fence."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._producer = Producer(sender_config(stage.settings, stage.bootstrap))

    def _send(self, events: Iterable[Event]) -> dict[str, int]:
        """Returns the offsets by call_id."""
        sent: list[Message] = []
        for event in events:
            topic = self._stage.prefix + TOPIC_BY_EVENT_CLASS[type(event)]
            self._producer.produce(
                topic, encode_event(event), event.call_id, on_delivery=lambda _, one: sent.append(one)
            )
        self._producer.flush()
        return {(message.key() or b"").decode(): message.offset() or 0 for message in sent}

    def _open(self, agent: str, tool: str, calls: int, max_epochs: int) -> dict[str, int]:
        terms = "", 600_000, Policy.COMPENSATE, Orphans.COMPENSATE, max_epochs, agent, agent, wall_clock_ms()
        return self._send(ToolCall(_new_id(), _new_id(), f"{agent}/{tool}", _body(), *terms) for _ in range(calls))

    def finished_calls(self, agent: str, calls: int) -> None:
        """Each has its opening, an entry in a conversation, and a success. This returns when they are decided."""
        for _ in range(0, calls, _WAVE):
            goal = self._stage.ends("decisions") + 3 * _WAVE
            opened = self._open(agent, "book", _WAVE, 8)
            sender = agent, wall_clock_ms()
            events: list[Event] = []
            for call_id, incarnation in opened.items():
                entry = json.dumps({"call": call_id, "tool": f"{agent}/book", "agent": f"{agent}/"}).encode()
                name = f"conversation/{call_id}"
                events.append(ledgers.build_ledger_request(_new_id(), name, ledgers.APPEND, entry, None, 0, *sender))
                events.append(Result(_new_id(), call_id, 1, incarnation, _new_id(), Outcome.SUCCESS, _body(), *sender))
            self._send(events)
            deadline_s = time.monotonic() + _DECIDED_S
            while self._stage.ends("decisions") < goal:
                if time.monotonic() > deadline_s:
                    raise SystemExit("the processor does not decide")
                time.sleep(0.01)

    def stuck_undo(self) -> None:
        """An escalated call of the replicas' agent, which stays open."""
        ((call_id, incarnation),) = self._open("shop", "retired", 1, 2).items()
        sender = "shop", wall_clock_ms()
        self._send([Timeout(_new_id(), call_id, 1, incarnation, Cause.DEADLINE, *sender)])
        time.sleep(0.01)  # at equal timestamps the answer would be decided first
        self._send([Compensation(_new_id(), call_id, 2, incarnation, _new_id(), Outcome.FAILED, None, *sender)])


def _new_id() -> str:
    return uuid.uuid4().hex


def _body() -> bytes:
    return json.dumps({"order": _new_id()}).encode()


def new_replica(stage: Stage, traffic: Traffic, rounds: int) -> Cost:
    """The median cost until the first undo. Each round finds the newest snapshots at another distance."""
    costs = []
    for _ in range(rounds):
        traffic.finished_calls("shop", _WAVE)
        with replica(stage) as started:
            costs.append(started.next_cost())
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


def idle_costs(stage: Stage, traffic: Traffic, calls: int) -> list[Cost]:
    """For one call of another agent: the cost of a plain reader and of a fence. Then both for the fence's own agent."""
    costs = []
    with replica(stage, "reader") as reader, replica(stage) as fence:
        reader.next_cost()
        fence.next_cost()
        for agent in ("billing", "shop"):
            traffic.finished_calls(agent, calls)
            for process in (reader, fence):
                process.order(0)
                costs.append(Cost(*(total / calls for total in process.next_cost())))
    return costs


def contended_decisions(stage: Stage, replicas: int) -> int:
    """The decisions, also those about ledgers, for calls that all want one resource at once."""
    with ExitStack() as stack:
        started = [stack.enter_context(replica(stage)) for _ in range(replicas)]
        for process in started:
            process.next_cost()
        before = _events_at_rest(stage)
        for process in started:
            process.order(_CONTENDING_CALLS // replicas)
        for process in started:
            process.next_cost()
    return sum(map(stage.ends, INPUT_TOPICS)) - before


def _events_at_rest(stage: Stage) -> int:
    """The number of events, after the last undos of the replicas' first calls."""
    before = -1
    while (events := sum(map(stage.ends, INPUT_TOPICS))) != before:
        before = events
        time.sleep(6)
    return events


def measure(bootstrap: str, directory: Path, rounds: int, history: int) -> str:
    """The table, and the rate at which a replica saturates."""
    stage = new_stage("fleet", bootstrap)
    traffic = Traffic(stage)
    with running("processor", ours(1).command(stage, directory), directory):
        traffic.stuck_undo()
        alone = contended_decisions(stage, 1)
        together = contended_decisions(stage, _REPLICAS)
        traffic.finished_calls("shop", history)
        young = new_replica(stage, traffic, rounds)
        plain, foreign, _, own = idle_costs(stage, traffic, 2 * history)
        traffic.finished_calls("shop", 5 * history)
        old = new_replica(stage, traffic, rounds)
    histories = f"{history:,} calls in the log; {10 * history:,}"
    rows: list[tuple[str, str, float, float]] = [
        ("MB until a new replica's first undo", histories, young.received_bytes / 1e6, old.received_bytes / 1e6),
        ("CPU s until then", histories, young.cpu_s, old.cpu_s),
        ("bytes for another agent's call", "plain reader; idle fence", plain.received_bytes, foreign.received_bytes),
        (f"decisions for {_CONTENDING_CALLS} calls on one resource", f"1 replica; {_REPLICAS}", alone, together),
    ]
    table = report.table(["cost", "A; B", "A", "B", "B / A"], [(*row, row[3] / row[2]) for row in rows])
    return (
        f"{table}\nAn idle fence spends {report.cell(foreign.cpu_s * 1e6)} µs of CPU on a call of another agent, and "
        f"{report.cell(own.cpu_s * 1e6)} µs on one of its own agent. So reading alone fills a core at "
        f"{report.cell(1 / foreign.cpu_s)} and {report.cell(1 / own.cpu_s)} calls/s."
    )


def section(rounds: int, few: bool) -> str:
    busy = [machine.busy_share()]
    with broker() as (bootstrap, directory):
        text = measure(bootstrap, directory, rounds, 2 * _WAVE if few else _HISTORY)
    conditions = machine.conditions(busy)
    return f"{text}\n\n{report.count(rounds, 'round')} of each start, and one of the rest. {conditions}"
