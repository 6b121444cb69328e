"""Calls of a new fence on Kafka while it reads many open calls of other tools, and afterwards.

python -m bench catch-up
"""

from confluent_kafka import Producer

from bench.calls.client_latency import quantiles
from bench.harness import machine
from bench.harness.contestants import ours
from bench.harness.processes import json_from, running
from bench.harness.report import Cell, cell, count, figure, table
from bench.harness.stage import Stage, new_stage
from bench.harness.watching import wait_until_decided
from bench.processor.latency import WARM_BROKER, tool_calls
from epochfence.log.kafka.options import sender_config
from epochfence.log.topics import topic_name

_OPEN_CALLS = 200_000
_CALLS_AFTERWARDS = 200


def open_calls(stage: Stage, calls: int) -> None:
    producer = Producer({**sender_config(stage.settings, stage.bootstrap), "queue.buffering.max.messages": calls})
    for key, value, partition in tool_calls(calls, stage.partitions):
        producer.produce(topic_name(stage.prefix, "tool-calls"), value, key, partition)
    producer.flush()


def section(rounds: int, few: bool) -> str | None:
    """For the page. Each round starts a new process, and the calls of all rounds are pooled. None on a busy machine."""
    backlog, calls = (5_000, 10) if few else (_OPEN_CALLS, _CALLS_AFTERWARDS)
    bootstrap, directory = WARM_BROKER.get(few)
    stage = new_stage("catch-up", bootstrap)
    open_calls(stage, backlog)
    busy = []
    starts = []
    with running("processor", ours(1).command(stage, directory), directory) as processor:
        wait_until_decided(stage, processor, backlog)
        for _ in range(rounds):
            busy.append(machine.busy_share())
            starts.append(json_from("bench.calls.catching_up_agent", bootstrap, stage.prefix, str(calls)))
    if not few and not machine.was_quiet(busy):
        return None

    took_s = {name: [seconds for start in starts for seconds in start[name]] for name in starts[0]}
    times = {when: quantiles(took_s[when]) for when in ("during", "after")}
    rows: list[list[Cell]] = [
        [f"{when} the catch-up", len(took_s[when]), own["p50"], own["p99"], own["p99"] / times["after"]["p99"]]
        for when, own in times.items()
    ]
    return (
        f"{table(['a call without an undo', 'samples', 'p50, ms', 'p99, ms', 'p99 ratio'], rows)}\n"
        f"The first call is left out, and takes {cell(figure(took_s['first']))} s. With an undo, it takes "
        f"{cell(figure(took_s['first with an undo']))} s.\n\n"
        f"{count(rounds, 'start')} beside {backlog:,} open calls. {machine.conditions(busy)}"
    )
