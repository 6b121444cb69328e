"""What a processor tells of itself: numbers that are those of the topics, and whether it is ready, live, or neither."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from epochfence import __version__
from epochfence.protocol.vocabulary import RULES_VERSION
from tests.support.independent.codec import Codec
from tests.support.independent.table import CHECKPOINT_KEY
from tests.support.logs import builders
from tests.support.logs.load import Load
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.status import ANY_PORT, asked, get, ports, samples
from tests.support.servers.cluster import Cluster
from tests.support.servers.ports import free_port_pair
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import stays, until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="operations")]

USAGE = 2


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox.apply()


def port_of(processor: RunningProcessor, slot: str = "main-0") -> int:
    until(lambda: slot in ports(processor), "it serves")
    return ports(processor)[slot]


def decisions_told(port: int) -> float:
    return sum(samples(port).get("epochfence_decisions_total", {}).values())


# ---- numbers, against an own count of what is in the topics -------------------------------------------------------


def decisions_of(sandbox: Sandbox) -> Counter[tuple[str, str]]:
    codec = Codec()
    decoded = (codec.decode("decision", r.value) for partition in sandbox.read("decisions") for r in partition)
    return Counter((decision["reason"], decision["verdict"]) for decision in decoded)


def table_of(sandbox: Sandbox) -> dict[str, dict[tuple[str], float]]:
    codec, told = Codec(), dict[str, dict[tuple[str], float]]()
    for number, records in enumerate(sandbox.read("epoch-table")):
        newest = {record.key: record.value for record in records if record.key != CHECKPOINT_KEY}
        calls = [codec.decode("call_record", value) for value in newest.values() if value is not None]
        for name, count in (
            ("calls", len(calls)),
            ("open_calls", sum(map(is_open, calls))),
            ("unsettled_calls", sum(call["unsettled"] for call in calls)),
            ("escalated_calls", sum(call["status"] == "ESCALATED" for call in calls)),
        ):
            told.setdefault(f"epochfence_{name}", {})[str(number),] = count
        for call in filter(may_stand, calls):
            by_tool = told.setdefault("epochfence_standing_calls", {})
            by_tool[str(number), call["tool"]] = by_tool.get((str(number), call["tool"]), 0) + 1
    return told


def may_stand(call: dict[str, Any]) -> bool:
    reported = call["orphans"] == "REPORT" and None not in (call["orphan_epoch"], call["committed_epoch"])
    return (
        call["status"] == "ESCALATED"
        or call["unsettled"]
        or (reported and (call["settled_epoch"] or call["committed_epoch"]) <= call["orphan_epoch"])
    )


def is_open(call: dict[str, object]) -> bool:
    if call["status"] == "COMMITTED":
        return call["live_epoch"] not in (call["committed_epoch"], call["settled_epoch"])
    return call["status"] in ("INFLIGHT", "COMPENSATING")


def agrees(port: int, sandbox: Sandbox) -> bool:
    told, table = samples(port), table_of(sandbox)
    standing = told.get("epochfence_standing_calls", {})
    told["epochfence_standing_calls"] = {labels: count for labels, count in standing.items() if count}
    return all(told.get(name) == values for name, values in table.items())


def waves(sandbox: Sandbox, load: Load, processor: RunningProcessor, count: int) -> None:
    for _ in range(count):
        load.wave(20)
    sandbox.wait_decided(load.total, processor)


def test_the_numbers_are_those_of_the_topics_also_after_aborts_and_after_a_start(sandbox: Sandbox) -> None:
    load, processor = sandbox.load(seed=41), sandbox.processor(*ANY_PORT)
    processor.start()
    port = port_of(processor)
    waves(sandbox, load, processor, 8)
    until(lambda: decisions_told(port) == load.total, "all decisions are told")

    # A topic that takes no decision: what was decided is taken back, again and again.
    sandbox.alter("decisions", "max.message.bytes", "100")
    load.wave(20)
    until(lambda: samples(port)["epochfence_aborted_transactions_total"][()] > 2, "it has aborted some")
    assert decisions_told(port) == load.total - undecided(sandbox, load)
    sandbox.alter("decisions", "max.message.bytes", "8388608")
    waves(sandbox, load, processor, 2)
    until(lambda: decisions_told(port) == load.total, "all decisions are told")
    told = samples(port)
    decided = decisions_of(sandbox)
    assert told["epochfence_decisions_total"] == {("COMPENSATION_FAILED", "FENCE"): 0} | decided
    doubles = sum(count for (reason, _), count in decided.items() if reason == "DOUBLE_COMPENSATION")
    assert doubles > 0
    assert told["epochfence_double_compensations_total"] == {(): doubles}
    assert told["epochfence_orphaned_effects_total"][()] > 0
    assert told["epochfence_commit_seconds_count"][()] >= 2
    assert told["epochfence_build_info"] == {(str(RULES_VERSION), __version__): 1}
    until(lambda: agrees(port, sandbox), "the calls that it tells are those of the table")
    table = table_of(sandbox)
    assert all(sum(table[f"epochfence_{name}_calls"].values()) > 0 for name in ("open", "unsettled", "escalated"))
    nothing_left = {(str(number), sandbox.prefix + name): 0.0 for number in range(4) for name in INPUTS}
    until(lambda: samples(port)["epochfence_input_lag_records"] == nothing_left, "no lag is left")

    processor.kill()
    load.wave(20)  # it is read by the next one, which has counted nothing yet
    before = load.total - sandbox.decided()
    processor.start()
    sandbox.wait_decided(load.total, processor)
    until(lambda: ports(processor)["main-0"] != port, "it serves again")
    port = port_of(processor)
    until(lambda: decisions_told(port) == before, "only its own decisions are told")
    until(lambda: agrees(port, sandbox), "the calls that it tells are those of the table")
    assert set(samples(port)["epochfence_restore_progress_ratio"].values()) == {1.0}
    assert processor.stop() == 0
    sandbox.check(load)


INPUTS = ("tool-calls", "timeouts", "results", "compensations")


def undecided(sandbox: Sandbox, load: Load) -> int:
    return load.total - sandbox.decided()


def test_lag_is_told_to_the_last_stable_offset_and_the_age_of_the_oldest_open_epoch(sandbox: Sandbox) -> None:
    name = sandbox.call_id_in(2, "call")
    sandbox.send(builders.call(call_id=name, occurred_at_ms=2**50))
    processor = sandbox.processor(*ANY_PORT)
    processor.start()
    sandbox.wait_decided(1, processor)
    port = port_of(processor)
    ages = lambda: samples(port)["epochfence_oldest_open_epoch_age_seconds"]  # noqa: E731
    until(lambda: ages().get(("2",), 0) > 0.5, "the epoch grows old")
    assert ages()["2",] < 60
    assert ages()["1",] == 0

    somebody = sandbox.transactional("somebody")
    somebody.begin_transaction()
    somebody.produce(sandbox.prefix + "results", b"open", name.encode())
    somebody.flush(30)
    lag = lambda: samples(port).get("epochfence_input_lag_records", {})  # noqa: E731
    until(lambda: lag().get(("2", sandbox.prefix + "results")) == 0, "what is in an open transaction is no lag")
    sandbox.send_raw("results", [(name.encode(), b"behind it")])
    stays(lambda: lag()["2", sandbox.prefix + "results"] == 0, "nor is what lies behind it", for_s=2.5)
    somebody.commit_transaction(30)
    sandbox.wait_decided(3, processor)

    until(lambda: set(lag().values()) == {0.0}, "no lag is left")
    assert set(samples(port)["epochfence_input_lag_seconds"].values()) == {0.0}, "a commit marker does not wait"
    assert processor.stop() == 0


# ---- ready, live --------------------------------------------------------------------------------------------------


def test_ready_says_what_it_waits_for_while_a_partition_is_being_restored(sandbox: Sandbox) -> None:
    sandbox.send(builders.call(call_id=sandbox.call_id_in(0, "call"), occurred_at_ms=2**50))
    somebody = sandbox.transactional("somebody")
    somebody.begin_transaction()
    somebody.produce(sandbox.prefix + "decisions", b"not committed", b"7", 2)
    somebody.flush(30)
    processor = sandbox.processor(*ANY_PORT)
    processor.start()
    port = port_of(processor)
    waits = ["partitions are restored", "partition 2 is not restored yet", "partition 3 is not restored yet"]
    until(lambda: (asked(port, "/ready")[1] or {}).get("why") == waits, "it says what it waits for")
    assert asked(port, "/ready")[0] == 503
    assert asked(port, "/live")[0] == 200
    assert samples(port)["epochfence_restore_progress_ratio"]["1",] == 1
    somebody.abort_transaction(30)
    until(lambda: asked(port, "/ready")[0] == 200, "it is ready")
    assert asked(port, "/ready")[1] == {"ready": True, "slot": "main-0", "partitions": [0, 1, 2, 3]}
    assert processor.stop() == 0


def test_a_halted_partition_is_not_ready_and_says_why(sandbox: Sandbox) -> None:
    name = sandbox.call_id_in(1, "bad")
    processor = sandbox.broken_processor(name)
    processor.start(*ANY_PORT)
    port = port_of(processor)
    until(lambda: asked(port, "/ready")[0] == 200, "it is ready")
    sandbox.send(builders.call(call_id=name, occurred_at_ms=2**50))
    until(lambda: asked(port, "/ready")[0] == 503, "it is not ready any more")
    _, body = asked(port, "/ready")
    assert len(body["why"]) == 1
    assert body["why"][0].startswith("partition 1 is halted: InvariantError")
    assert asked(port, "/live")[0] == 200
    assert samples(port)["epochfence_halted_partitions"] == {(): 1}
    assert processor.stop() == 0


def test_a_watchdogs_timeouts_are_counted(sandbox: Sandbox) -> None:
    sandbox.set(watchdog=True, watchdog_grace_ms=100)
    processor = sandbox.processor(*ANY_PORT)
    processor.start()
    sandbox.send(builders.call(call_id="late", occurred_at_ms=2**50, timeout_ms=1))
    port = port_of(processor)
    asks = lambda: samples(port)["epochfence_watchdog_timeouts_total"][()]  # noqa: E731
    until(lambda: asks() > 0, "it is counted")
    assert processor.stop() == 0


# ---- where it listens ---------------------------------------------------------------------------------------------


def test_each_worker_of_several_has_a_port_of_its_own(sandbox: Sandbox) -> None:
    port = free_port_pair()
    run = sandbox.processor("--workers", "2", "--metrics-address", f"127.0.0.1:{port}")
    run.start()
    until(lambda: get(port, "/ready")[0] == 200 and get(port + 1, "/ready")[0] == 200, "both are ready")
    owned = [asked(port + worker, "/ready")[1]["partitions"] for worker in (0, 1)]
    assert sorted(owned[0] + owned[1]) == [0, 1, 2, 3]
    assert [asked(port + worker, "/ready")[1]["slot"] for worker in (0, 1)] == ["main-0", "main-1"]
    assert run.stop() == 0


def test_an_address_that_was_asked_for_and_is_taken_is_said_in_a_line(sandbox: Sandbox) -> None:
    first = sandbox.processor(*ANY_PORT, slot="one")
    first.start()
    taken = port_of(first, "one-0")
    second = sandbox.processor("--metrics-address", f"127.0.0.1:{taken}", slot="two")
    second.start()
    assert second.wait_exit() == USAGE
    said = [line for line in second.stderr.read_text("utf-8").splitlines() if not line.startswith("{")]
    assert len(said) == 1
    assert f"metrics_address: 127.0.0.1:{taken} cannot be bound" in said[0]


def test_nothing_is_served_where_the_address_is_empty(sandbox: Sandbox) -> None:
    processor = sandbox.processor("--metrics-address", "")
    processor.start()
    processor.wait_ready()
    assert ports(processor) == {}
    assert processor.stop() == 0
