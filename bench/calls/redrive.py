"""A redrive after a restart, on Kafka: the time, CPU, memory and Kafka clients of the agent and of `resolve`.

Each call has timed out and was undone. Then its success came, which is only reported, so the call is escalated. An
agent restarts with its journal, and `epochfence resolve --tool ship --apply` retries all undos.
It needs Linux, and prints one JSON object:

    python -m bench.calls.redrive --calls 2000
"""

import argparse
import asyncio
import json
import logging
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from confluent_kafka import Producer

from bench.harness.processes import cpu_s_of, running
from bench.harness.report import positive
from bench.harness.stage import Stage, broker, new_stage
from epochfence import Fence, fenced
from epochfence.clients.round_trip import new_id
from epochfence.log.kafka.options import sender_config
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome
from epochfence.system.clock import wall_clock_ms
from epochfence.testing import MemoryCluster
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS

_COMMAND = (sys.executable, "-m", "epochfence")
_MARKER = 987654321
_SAMPLE_EVERY_S = 0.2
_GIVE_UP_S = 600


parcels: set[int] = set()


async def cancel(undo: Any) -> None:
    parcels.discard(undo.args["parcel"])


@fenced(undo=cancel, timeout=60, settle=0)
async def ship(parcel: int) -> str:
    return "shipped"


@dataclass
class Usage:
    """The peaks of a process, and its CPU time."""

    clients: int = 0
    resident_mb: int = 0
    cpu_s: float = 0

    def sample(self, pid: int) -> None:
        with suppress(OSError):  # a thread or the process has just ended
            self.cpu_s = max(self.cpu_s, cpu_s_of([pid]))
            pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
            self.resident_mb = max(self.resident_mb, pages * os.sysconf("SC_PAGE_SIZE") // 1_000_000)
            names = [name.read_text() for name in Path(f"/proc/{pid}/task").glob("*/comm")]
            self.clients = max(self.clients, names.count("rdk:main\n"))


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.5)


async def _record_call() -> ToolCall:
    """The event with which a fence opens a call of the tool."""
    cluster = MemoryCluster(1)
    async with cluster.connect() as connection, Fence.open([ship], connection=connection, name=None) as fence:
        with fence.step(f"order-{_MARKER}", step=1, tool_call_id="a"):
            await ship(_MARKER)
        return await connection.tool_call(0, cluster.records()[0].incarnation)


def _send(stage: Stage, events: list[Event]) -> dict[str, int]:
    """Returns the offset of each call's event. Later events get a later timestamp, and so are decided after these."""
    offsets: dict[str, int] = {}

    def delivered(error: Any, message: Any) -> None:
        offsets[message.key().decode()] = message.offset()

    producer = Producer(sender_config(stage.settings, stage.bootstrap))
    for event in events:
        key = event.call_id.encode()
        topic = stage.prefix + TOPIC_BY_EVENT_CLASS[type(event)]
        producer.produce(
            topic, encode_event(event), key, partition_for_key(key, stage.partitions), on_delivery=delivered
        )
    producer.flush()
    time.sleep(0.01)
    return offsets


def _write_outage(stage: Stage, calls: int) -> None:
    def open_call(parcel: int) -> ToolCall:
        call_id = recorded.call_id.replace(str(_MARKER), str(parcel))
        arguments = recorded.arguments.replace(b"%d" % _MARKER, b"%d" % parcel)
        ids: dict[str, Any] = {"event_id": new_id(), "call_id": call_id, "idempotency_key": call_id}
        return replace(recorded, **ids, arguments=arguments, orphans=Orphans.REPORT, occurred_at_ms=now_ms)

    def answer(kind: Any, epoch: int, outcome: Outcome, payload: bytes | None) -> list[Event]:
        return [
            kind(new_id(), id_, epoch, at, new_id(), outcome, payload, "agent", now_ms) for id_, at in opened.items()
        ]

    recorded, now_ms = asyncio.run(_record_call()), wall_clock_ms()
    opened = _send(stage, [open_call(parcel) for parcel in range(calls)])
    _send(stage, [Timeout(new_id(), id_, 1, at, Cause.DEADLINE, "agent", now_ms) for id_, at in opened.items()])
    _send(stage, answer(Compensation, 2, Outcome.OK, None))
    _send(stage, answer(Result, 1, Outcome.SUCCESS, b'{"returned":"shipped"}'))
    parcels.update(range(calls))


async def _redrive(stage: Stage, journal: Path, calls: int) -> dict[str, Any]:
    async with Fence.open([ship], connection=stage.settings, journal=journal, name=None) as fence:
        await _until(lambda: fence.health().escalated_calls == calls)
    async with Fence.open([ship], connection=stage.settings, journal=journal, name=None) as fence:
        await _until(lambda: fence.health().ready)
        before, agent, resolve = Usage(), Usage(), Usage()
        before.sample(os.getpid())
        began_s = time.monotonic()
        command = [*_COMMAND, "resolve", "--tool", "ship", "--apply", *stage.where]
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.DEVNULL)
        while process.returncode is None or (parcels and time.monotonic() - began_s < _GIVE_UP_S):
            agent.sample(os.getpid())
            resolve.sample(process.pid)
            await asyncio.sleep(_SAMPLE_EVERY_S)
        agent.cpu_s = round(agent.cpu_s - before.cpu_s, 2)
        return {
            "calls": calls,
            "effects_left": len(parcels),
            "exit_code": process.returncode,
            "seconds": round(time.monotonic() - began_s, 1),
            "agent_before": asdict(before),
            "agent": asdict(agent),
            "resolve": asdict(resolve),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=positive, default=200)
    parser.add_argument("--bootstrap-servers", help="A throwaway cluster. By default, a broker is started.")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stage = new_stage("redrive", options.bootstrap_servers or stack.enter_context(broker())[0], partitions=4)
        _write_outage(stage, options.calls)
        stack.enter_context(running("processor", [*_COMMAND, "run", "--metrics-address", "", *stage.where], folder))
        print(json.dumps(asyncio.run(_redrive(stage, folder / "journal.sqlite", options.calls))))


if __name__ == "__main__":
    main()
