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
from tests.support.servers.cluster import Cluster
from tests.support.servers.ports import free_port_pair
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import stays, until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]

LOG_CONTRADICTS, FENCED = 4, 5


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox.apply()


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_two_workers_share_the_partitions_a_killed_one_comes_back_and_sigterm_ends_all(sandbox: Sandbox) -> None:
    load, run = sandbox.load(seed=31), sandbox.processor("--workers", "2")
    with pouring(load, new_calls=6, pause_s=0.1):
        run.start()
        until(lambda: sorted(map(len, run.readies()[-2:])) == [2, 2], "each worker has two partitions")
        workers = children(run.pid)
        assert len(workers) == 2
        sandbox.wait_decided(sandbox.decided() + 100, run)
        readies = len(run.readies())
        os.kill(workers[0], signal.SIGKILL)
        until(lambda: len(run.readies()) > readies, "it was started again and has partitions")
        sandbox.wait_decided(sandbox.decided() + 100, run)
        again = children(run.pid)
        assert len(again) == 2
        assert set(again) != set(workers)
    sandbox.wait_decided(load.total, run)
    assert run.stop() == 0, run.excerpt()
    assert not any(Path(f"/proc/{pid}").exists() for pid in again)
    sandbox.check(load)


def test_a_worker_that_has_only_halted_partitions_ends_no_other(cluster: Cluster, prefix: str, tmp_path: Path) -> None:
    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        sandbox.apply()
        bad = sandbox.call_id_in(1, "bad")
        run = sandbox.broken_processor(bad, parent=True)
        run.start("--workers", "2", *ANY_PORT)
        until(lambda: sorted(run.readies()[-2:]) == [[0], [1]], "each worker has a partition")
        sandbox.send(builders.call(call_id=bad, occurred_at_ms=2**50))
        until(lambda: "partition halted" in run.stderr.read_text("utf-8"), "one is halted")
        for number in range(1, 4):
            sandbox.send(builders.call(call_id=sandbox.call_id_in(0, f"{number}"), occurred_at_ms=2**50))
            sandbox.wait_decided(number, run)
            stays(lambda: run.exit_code is None, "the processor goes on", for_s=1.0)
        halted = [samples(port)["epochfence_partition_halted"] for port in ports(run).values()]
        assert sorted(halted, key=str) == [{("0",): 0}, {("1",): 1}]
        assert run.stop() == 0, run.excerpt()


def test_a_processor_that_has_only_halted_partitions_ends(cluster: Cluster, prefix: str, tmp_path: Path) -> None:
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply()
        run = sandbox.broken_processor("bad", parent=True)
        run.start("--workers", "2")
        sandbox.send(builders.call(call_id="bad", occurred_at_ms=2**50))
        assert run.wait_exit() == LOG_CONTRADICTS, run.excerpt()
        assert "every partition of this processor is halted" in run.stderr.read_text("utf-8")


def test_workers_leave_when_their_parent_is_killed_and_the_next_run_has_their_ports(sandbox: Sandbox) -> None:
    ports = ("--metrics-address", f"127.0.0.1:{free_port_pair()}")
    run = sandbox.processor("--workers", "2", *ports)
    run.start()
    until(lambda: len(run.readies()) >= 2, "both workers have partitions")
    workers = children(run.pid)
    run.kill()
    run.start()
    until(lambda: sorted(map(len, run.readies()[-2:])) == [2, 2], "each new worker has two partitions")
    assert not any(Path(f"/proc/{pid}/exe").exists() for pid in workers)
    assert run.stop() == 0, run.excerpt()


def test_an_only_worker_has_a_parent_too_which_starts_it_again_and_leaves_with_what_a_person_must_see(
    sandbox: Sandbox,
) -> None:
    load, run = sandbox.load(seed=33), sandbox.processor(parent=True)
    run.start()
    run.wait_ready()
    (worker,) = children(run.pid)
    os.kill(worker, signal.SIGKILL)
    run.wait_ready(times=2)
    assert children(run.pid) != [worker]
    load.wave(10)
    sandbox.wait_decided(load.total, run)

    twin = sandbox.processor(parent=True)
    twin.start()
    assert run.wait_exit() == FENCED, run.excerpt()
    ends = [line for line in run.stderr.read_text().splitlines() if "worker ended" in line]
    assert ["starts_again_in_s" in line for line in (ends[0], ends[-1])] == [True, False]
    twin.wait_ready()
    load.wave(10)
    sandbox.wait_decided(load.total, twin)
    assert twin.stop() == 0, twin.excerpt()
    sandbox.check(load)


def test_a_fenced_run_that_is_stopped_does_not_deny_that_another_process_has_its_slot(sandbox: Sandbox) -> None:
    run, twin = sandbox.processor(parent=True), sandbox.processor(parent=True)
    run.start()
    run.wait_ready()
    twin.start()
    until(lambda: "new member is alive" in run.stderr.read_text(), "it watches the new member", 60)
    assert run.stop() == 0, run.excerpt()
    assert "Another process may have this slot" in run.excerpt()


def test_parameters_that_change_take_effect_at_a_transactions_end_and_closed_calls_are_forgotten(
    sandbox: Sandbox,
) -> None:
    load, processor = sandbox.load(seed=32), sandbox.processor()
    for settings in ({}, {"retention_ms": 800, "max_body_bytes": 12}, {"retention_ms": 1_600}):
        sandbox.set(**settings)
        processor.start()
        processor.wait_ready()
        if settings:
            enough = tombstones(sandbox) + 5
            until(lambda enough=enough: takes_out(sandbox, load, enough), "calls are taken out of the table")  # type: ignore[misc]
        load.wave(10)
        load.wave(10)
        sandbox.wait_decided(load.total, processor)
        assert processor.stop() == 0
    report = sandbox.check(load)
    assert tombstones(sandbox) >= 10
    assert report.counts["calls in the table"] < report.counts["verdict OPEN"]

    sandbox.delete("epoch-table")  # what was forgotten stays so when the table is made anew
    sandbox.apply()
    processor.start()
    processor.wait_ready()
    assert processor.stop() == 0
    sandbox.check(load)


def takes_out(sandbox: Sandbox, load: Load, enough: int) -> bool:
    """Time goes on only while events come."""
    load.wave(3)
    return tombstones(sandbox) >= enough


def tombstones(sandbox: Sandbox) -> int:
    """How often a call was taken out of the table."""
    return sum(record.value is None for partition in sandbox.read("epoch-table") for record in partition)


def test_a_processor_decides_on_when_the_reader_of_its_output_has_left(sandbox: Sandbox) -> None:
    """A script waits for `ready` and closes the pipe; the next thing to say comes with the next rebalance."""
    options = ["--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix, "--metrics-address", ""]
    first = start_verb("run", *options, "--slot", "read")
    assert first.stdin is not None
    assert first.stdout is not None
    assert first.stderr is not None
    try:
        assert first.stdout.readline().startswith(b"ready slot=read-0")
        first.stdout.close()
        first.stderr.close()
        load, second = sandbox.load(seed=35), sandbox.processor(slot="second")
        second.start()
        second.wait_ready()
        second.stop()
        load.wave(10)
        until(lambda: sandbox.decided() == load.total, "the first one has all partitions again, and decides")
        first.terminate()
        assert first.wait(60) == 0
    finally:
        first.kill()
        first.stdin.close()
