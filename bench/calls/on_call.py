"""The verbs of a person on call, on a large log in a file: their CPU time and their memory.

The log is a shop's: five calls for each order, and one in twenty calls is given up. Prints one JSON object:

    python -m bench.calls.on_call --calls 300000 --file big.epochfence

Making that log takes about four minutes. A second run with the same file takes one. With `--pages`, it prints only the
wall time of each kind of the console's pages. `--kafka` first imports the log into a temporary broker.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path
from typing import Any

import httpx

from bench.harness.report import positive
from epochfence.clients.round_trip import new_id
from epochfence.engine.file.decider import Decider
from epochfence.log.file.messages import EventToAppend
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.settings import Settings
from epochfence.testing.brokers import provide_test_cluster
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

TOOLS = ("reserve_stock", "reserve_stock", "charge_card", "send_email", "send_email")
_AT_ONCE = 100
_GIVEN_UP_EVERY, _PERSON_EVERY = 20, 3_000
_PAGES = (
    "./",
    "./?tool=charge_card",
    "./?tenant=tenant-7",
    "waiting?tool=charge_card",
    "overdue",
    "find?text=%234711",
    "find?text=timed+out",
    "find?text=order",
    "find?text=0b9f6c1e",
    "find?since=30d&page=100",
    "find?at=undo-failed&tenant=tenant-1",
)


def fill(path: Path, calls: int) -> None:
    """A log with so many calls. The first order has the number 1."""
    decider = Decider(path, Settings().topic_prefix, Parameters(), None)
    for start in range(0, calls, _AT_ONCE):
        numbers, now_ms = range(start, min(calls, start + _AT_ONCE)), time.time_ns() // 1_000_000
        opening = [_call(number, now_ms) for number in numbers]
        places = decider.decide(list(map(_said, opening))).acks
        rests = (_rest(*one, now_ms) for one in zip(numbers, opening, (at.offset for at in places), strict=True))
        decider.decide([_said(event) for rest in rests for event in rest])
    decider.close()


def conversation_of(order: int) -> str:
    """The conversation that has bought this order."""
    return "thread_" + sha256(str(order).encode()).hexdigest()[:24]


def _call(number: int, now_ms: int) -> ToolCall:
    order, step = number // len(TOOLS) + 1, number % len(TOOLS)
    conversation = conversation_of(order)
    arguments = json.dumps(
        {"@tenant": f"tenant-{order % 40}", "order": order, "to": f"customer{order}@example.com"}
    ).encode()
    terms = "", 60_000, Policy.COMPENSATE, Orphans.COMPENSATE, 2 if number % _PERSON_EVERY == 2 else 8, "shop", "shop"
    call_id = f"step/{conversation}/{step}/call_{step}/0"
    return ToolCall(new_id(), call_id, f"shop/{TOOLS[step]}", arguments, *terms, now_ms, {"conversation": conversation})


def _rest(number: int, call: ToolCall, incarnation: int, now_ms: int) -> Iterator[Event]:
    def answer(kind: Any, epoch: int, outcome: Outcome, payload: bytes | None = None, why: str = "") -> Any:
        return kind(new_id(why), call.call_id, epoch, incarnation, new_id(), outcome, payload, "shop", now_ms)

    is_given_up = number % _GIVEN_UP_EVERY == 2
    if is_given_up:
        yield Timeout(new_id(), call.call_id, 1, incarnation, Cause.DEADLINE, "shop", now_ms)
    if number % _PERSON_EVERY == 2:
        yield answer(Compensation, 2, Outcome.UNKNOWN, why="error: RuntimeError\n503")
    elif is_given_up:
        yield answer(Compensation, 2, Outcome.OK)
    else:
        yield answer(Result, 1, Outcome.SUCCESS, b'{"returned":{"id":"r_%d"}}' % (number + 10**9))


def _said(event: Event) -> EventToAppend:
    return EventToAppend(
        0, INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)]), event.call_id.encode(), encode_event(event)
    )


def _start(log: list[str], *words: str) -> "subprocess.Popen[bytes]":
    command = [sys.executable, "-m", "epochfence", *words, *log]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def _used(process: "subprocess.Popen[bytes]") -> dict[str, float]:
    assert process.stdout is not None
    assert process.stdout.read() or "console" in str(process.args), "the verb has printed nothing"
    process.stdout.close()
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return {"cpu_s": round(used.ru_utime + used.ru_stime, 2), "memory_mib": used.ru_maxrss >> 10}


def _console(log: list[str]) -> dict[str, float]:
    """Wall times of the start, of the slowest first page, and of the count. Then what the console has used."""
    started_s, pages_s = time.perf_counter(), list[float]()
    process = _start(log, "console", "--listen", "127.0.0.1:0", "--last", "30d")
    try:
        assert process.stdout is not None
        address = process.stdout.readline().decode().strip()
        ready_s = time.perf_counter()
        while True:
            began_s = time.perf_counter()
            page = httpx.get(address, timeout=None, trust_env=False).content
            pages_s.append(time.perf_counter() - began_s)
            if b"still counting" not in page:
                break
            time.sleep(1)
    finally:
        process.terminate()
    times = {"start_s": ready_s - started_s, "first_page_s": max(pages_s), "counted_s": began_s - ready_s}
    return {name: round(seconds, 2) for name, seconds in times.items()} | _used(process)


def _time_pages(log: list[str]) -> dict[str, Any]:
    """The wall time of the first request for each page, once the console has read the log."""
    process = _start(log, "console", "--listen", "127.0.0.1:0", "--last", "30d")
    try:
        assert process.stdout is not None
        with httpx.Client(base_url=process.stdout.readline().decode().strip(), timeout=None, trust_env=False) as client:
            while "still counting" in client.get("./").text:
                time.sleep(1)
            pages_s = {}
            conversation = conversation_of(1)
            calls = (f"call?id=step/{conversation}/{step}/call_{step}/0" for step in (0, 2))  # done, and escalated
            for page in (*_PAGES, f"conversation?id={conversation}", *calls):
                response = client.get(page).raise_for_status()
                assert "still counting" not in response.text
                pages_s[page] = round(response.elapsed.total_seconds(), 3)
    finally:
        process.terminate()
    return {"pages_s": pages_s, "slowest_page_s": max(pages_s.values())} | _used(process)


def _import_into(bootstrap_servers: str, log: list[str], folder: str) -> list[str]:
    """Return the options that select the copy."""
    copy = ["--bootstrap-servers", bootstrap_servers]
    export = f"{folder}/export"
    for words in (["audit", "export", export, *log], ["topics", "apply", *copy], ["import", export, *copy]):
        subprocess.run([sys.executable, "-m", "epochfence", *words], check=True, stdout=sys.stderr)
    return copy


def measure(log: list[str]) -> dict[str, Any]:
    """Each verb once, in a process of its own."""
    verbs = {
        "doctor": ["doctor"],
        "conversation": ["audit", "conversation", conversation_of(1)],
        "find": ["audit", "find", "4711"],
        "find without a text": ["audit", "find", "--outcome", "undone", "--unanswered"],
        "watch --once": ["watch", "--once"],
    }
    return {name: _used(_start(log, *words)) for name, words in verbs.items()} | {"console": _console(log)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=positive, default=300_000)
    parser.add_argument("--file", type=Path, help="keep the log here; an existing one is used as it is")
    parser.add_argument("--pages", action="store_true", help="time only the console's pages")
    parser.add_argument("--kafka", action="store_true", help="measure a copy of the log on Kafka")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        path = given.file or Path(folder) / "shop.epochfence"
        if not path.exists():
            fill(path, given.calls)
        log = ["--log", f"file:{path}"]
        if given.kafka:
            cluster = stack.enter_context(provide_test_cluster(Path(folder), "local"))
            log = _import_into(cluster.bootstrap_servers, log, folder)
        figures = _time_pages(log) if given.pages else measure(log)
        print(json.dumps({"load": round(os.getloadavg()[0], 1), "bytes": path.stat().st_size, **figures}))


if __name__ == "__main__":
    main()
