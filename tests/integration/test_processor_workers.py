"""Several workers of one run, parameters that change, and calls that are forgotten."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.logs import builders
from tests.support.logs.load import Load, pouring
from tests.support.processes.status import ANY_PORT, ports, samples
from tests.support.processes.verbs import start_verb
from tests.support.servers.cluster import Cluster, free_port_pair
from tests.support.servers.corner import Corner
from tests.support.waiting import stays, until

pytestmark = pytest.mark.integration

LOG_CONTRADICTS, FENCED = 4, 5


@pytest.fixture
def corner(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Corner]:
    with Corner(cluster, prefix, tmp_path) as corner:
        yield corner.apply()


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_two_workers_share_the_partitions_a_killed_one_comes_back_and_sigterm_ends_all(corner: Corner) -> None:
    load, run = corner.load(seed=31), corner.processor("--workers", "2")
    with pouring(load, new_calls=6, pause_s=0.1):
        run.start()
        until(lambda: sorted(map(len, run.readies()[-2:])) == [2, 2], "each worker has two partitions")
        workers = children(run.pid)
        assert len(workers) == 2
        corner.wait_decided(corner.decided() + 100, run)
        readies = len(run.readies())
        os.kill(workers[0], signal.SIGKILL)
        until(lambda: len(run.readies()) > readies, "it was started again and has partitions")
        corner.wait_decided(corner.decided() + 100, run)
        again = children(run.pid)
        assert len(again) == 2
        assert set(again) != set(workers)
    corner.wait_decided(load.total, run)
    assert run.stop() == 0, run.excerpt()
    assert not any(Path(f"/proc/{pid}").exists() for pid in again)
    corner.check(load)


def test_a_worker_that_has_only_halted_partitions_ends_no_other(cluster: Cluster, prefix: str, tmp_path: Path) -> None:
    with Corner(cluster, prefix, tmp_path, partitions=2) as corner:
        corner.apply()
        bad = corner.call_id_in(1, "bad")
        run = corner.broken_processor(bad, parent=True)
        run.start("--workers", "2", *ANY_PORT)
        until(lambda: sorted(run.readies()[-2:]) == [[0], [1]], "each worker has a partition")
        corner.send(builders.call(call_id=bad, occurred_at_ms=2**50))
        until(lambda: "partition halted" in run.stderr.read_text("utf-8"), "one is halted")
        for number in range(1, 4):
            corner.send(builders.call(call_id=corner.call_id_in(0, f"{number}"), occurred_at_ms=2**50))
            corner.wait_decided(number, run)
            stays(lambda: run.exit_code is None, "the processor goes on", for_s=1.0)
        halted = [samples(port)["epochfence_partition_halted"] for port in ports(run).values()]
        assert sorted(halted, key=str) == [{("0",): 0}, {("1",): 1}]
        assert run.stop() == 0, run.excerpt()


def test_a_processor_that_has_only_halted_partitions_ends(cluster: Cluster, prefix: str, tmp_path: Path) -> None:
    with Corner(cluster, prefix, tmp_path, partitions=1) as corner:
        corner.apply()
        run = corner.broken_processor("bad", parent=True)
        run.start("--workers", "2")
        corner.send(builders.call(call_id="bad", occurred_at_ms=2**50))
        assert run.wait_exit() == LOG_CONTRADICTS, run.excerpt()
        assert "every partition of this processor is halted" in run.stderr.read_text("utf-8")


def test_workers_leave_when_their_parent_is_killed_and_the_next_run_has_their_ports(corner: Corner) -> None:
    ports = ("--metrics-address", f"127.0.0.1:{free_port_pair()}")
    run = corner.processor("--workers", "2", *ports)
    run.start()
    until(lambda: len(run.readies()) >= 2, "both workers have partitions")
    workers = children(run.pid)
    run.kill()
    run.start()
    until(lambda: sorted(map(len, run.readies()[-2:])) == [2, 2], "each new worker has two partitions")
    assert not any(Path(f"/proc/{pid}/exe").exists() for pid in workers)
    assert run.stop() == 0, run.excerpt()


def test_an_only_worker_has_a_parent_too_which_starts_it_again_and_leaves_with_what_a_person_must_see(
    corner: Corner,
) -> None:
    load, run = corner.load(seed=33), corner.processor(parent=True)
    run.start()
    run.wait_ready()
    (worker,) = children(run.pid)
    os.kill(worker, signal.SIGKILL)
    run.wait_ready(times=2)
    assert children(run.pid) != [worker]
    load.wave(10)
    corner.wait_decided(load.total, run)

    twin = corner.processor(parent=True)
    twin.start()
    assert run.wait_exit() == FENCED, run.excerpt()
    ends = [line for line in run.stderr.read_text().splitlines() if "worker ended" in line]
    assert ["starts_again_in_s" in line for line in (ends[0], ends[-1])] == [True, False]
    twin.wait_ready()
    load.wave(10)
    corner.wait_decided(load.total, twin)
    assert twin.stop() == 0, twin.excerpt()
    corner.check(load)


def test_a_fenced_run_that_is_stopped_does_not_deny_that_another_process_has_its_slot(corner: Corner) -> None:
    run, twin = corner.processor(parent=True), corner.processor(parent=True)
    run.start()
    run.wait_ready()
    twin.start()
    until(lambda: "new member is alive" in run.stderr.read_text(), "it watches the new member", 60)
    assert run.stop() == 0, run.excerpt()
    assert "Another process may have this slot" in run.excerpt()


def test_parameters_that_change_take_effect_at_a_transactions_end_and_closed_calls_are_forgotten(
    corner: Corner,
) -> None:
    load, processor = corner.load(seed=32), corner.processor()
    for settings in ({}, {"retention_ms": 800, "max_body_bytes": 12}, {"retention_ms": 1_600}):
        corner.set(**settings)
        processor.start()
        processor.wait_ready()
        if settings:
            enough = tombstones(corner) + 5
            until(lambda enough=enough: takes_out(corner, load, enough), "calls are taken out of the table")  # type: ignore[misc]
        load.wave(10)
        load.wave(10)
        corner.wait_decided(load.total, processor)
        assert processor.stop() == 0
    report = corner.check(load)
    assert tombstones(corner) >= 10
    assert report.counts["calls in the table"] < report.counts["verdict OPEN"]

    corner.delete("epoch-table")  # what was forgotten stays so when the table is made anew
    corner.apply()
    processor.start()
    processor.wait_ready()
    assert processor.stop() == 0
    corner.check(load)


def takes_out(corner: Corner, load: Load, enough: int) -> bool:
    """Time goes on only while events come."""
    load.wave(3)
    return tombstones(corner) >= enough


def tombstones(corner: Corner) -> int:
    """How often a call was taken out of the table."""
    return sum(record.value is None for partition in corner.read("epoch-table") for record in partition)


def test_a_processor_decides_on_when_the_reader_of_its_output_has_left(corner: Corner) -> None:
    """A script waits for `ready` and closes the pipe; the next thing to say comes with the next rebalance."""
    options = ["--bootstrap-servers", corner.bootstrap, "--prefix", corner.prefix, "--metrics-address", ""]
    first = start_verb("run", *options, "--slot", "read")
    assert first.stdin is not None
    assert first.stdout is not None
    assert first.stderr is not None
    try:
        assert first.stdout.readline().startswith(b"ready slot=read-0")
        first.stdout.close()
        first.stderr.close()
        load, second = corner.load(seed=35), corner.processor(slot="second")
        second.start()
        second.wait_ready()
        second.stop()
        load.wave(10)
        until(lambda: corner.decided() == load.total, "the first one has all partitions again, and decides")
        first.terminate()
        assert first.wait(60) == 0
    finally:
        first.kill()
        first.stdin.close()
