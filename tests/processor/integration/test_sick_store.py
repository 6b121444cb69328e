"""A worker whose store is full, read-only or corrupt gives its partitions up, and returns once it can serve them."""

import os

import pytest

from epochfence.system.clock import wall_clock_ms
from tests.support.logs.builders import call
from tests.support.processes.sick_processor import SickProcessor
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

ALL, HEALTHY_SHARE = [0, 1], [0]
SMALL_VOLUME = 400_000
"""An empty store fits, but not a partition's table."""
TIGHT_VOLUME = 1_600_000
"""A partition's table fits, without room to grow."""


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        yield sandbox.apply()


def open_calls(sandbox, name, count=20, size=10):
    terms = {"occurred_at_ms": wall_clock_ms(), "timeout_ms": 3_600_000}
    sandbox.send_all(call(call_id=f"{name}-{number}", arguments=os.urandom(size), **terms) for number in range(count))


def fill_tables(sandbox):
    open_calls(sandbox, "old", count=200, size=10_000)
    sandbox.wait_decided(200)


def wait_for_assignment(processor, partitions, sick):
    def has_them():
        sick.keep_running()
        return processor.readies()[-1:] == [partitions]

    until(has_them, f"it has the partitions {partitions}", timeout_s=90)


def wait_until_reported(sick):
    def is_reported():
        ready, why, has_failed = sick.status() or (True, "", 0)
        return not ready and "store" in why and has_failed

    until(is_reported, "/ready and the metric name the store")


def wait_until_well(sick):
    until(lambda: sick.status() == (True, "null", 0), "it is ready, and the metric is 0", timeout_s=90)


@pytest.mark.rotating(one_in=28)
@pytest.mark.parametrize("standby", [False, True], ids=["no standby", "standby"])
@pytest.mark.parametrize("parent", [True, False], ids=["supervisor", "outside restarter"])
@pytest.mark.parametrize(
    ("volume", "moment"),
    [
        (0, "start"),
        ("read-only", "start"),
        ("read-only", "restart"),
        (SMALL_VOLUME, "load"),
        (TIGHT_VOLUME, "load"),
        (SMALL_VOLUME, "run"),
        ("read-only", "run"),
    ],
)
def test_a_worker_gives_way_for_as_long_as_its_store_fails(sandbox, volume, moment, parent, standby):
    sandbox.set(standby=standby)
    healthy, sick = sandbox.processor(slot="healthy"), SickProcessor(sandbox, parent=parent)
    healthy.start()
    fill_tables(sandbox)
    if moment in ("run", "restart"):
        sick.start()
        wait_for_assignment(healthy, HEALTHY_SHARE, sick)
        wait_until_well(sick)
    if moment == "restart":  # within its session, so the group still lists it
        sick.kill_worker()
    sick.set_volume(volume)
    if moment in ("start", "load"):
        sick.start()
    open_calls(sandbox, "during")

    until(sick.failures, "the store fails")
    wait_for_assignment(healthy, ALL, sick)
    sandbox.wait_decided(220, healthy)
    failures = sick.failures()
    until(lambda: sick.failures() >= failures + 2, "two more attempts fail")
    assert healthy.readies() == ([ALL, HEALTHY_SHARE, ALL] if moment in ("run", "restart") else [ALL])
    assert healthy.stderr.read_text().count("the partitions were given up") == len(healthy.readies()) - 1
    if parent:
        wait_until_reported(sick)

    sick.mend()
    wait_until_well(sick)
    wait_for_assignment(healthy, HEALTHY_SHARE, sick)
    open_calls(sandbox, "after")
    sandbox.wait_decided(240, healthy)
    sandbox.check()


@pytest.mark.rotating(one_in=2)
@pytest.mark.parametrize("volume", [SMALL_VOLUME, "read-only"])
def test_a_sole_worker_keeps_trying_and_needs_no_restart(sandbox, volume):
    sick = SickProcessor(sandbox)
    sick.start()
    fill_tables(sandbox)
    sick.set_volume(volume)
    open_calls(sandbox, "during")
    until(lambda: sick.failures() >= 2, "it fails again")
    wait_until_reported(sick)

    sick.mend()
    wait_until_well(sick)
    sandbox.wait_decided(220, sick)
    sandbox.check()


@pytest.mark.rotating(one_in=4)
@pytest.mark.parametrize("standby", [False, True], ids=["no standby", "standby"])
@pytest.mark.parametrize("files", ["*.sst", "*"])
def test_a_corrupt_store_is_rebuilt(sandbox, files, standby):
    sandbox.set(standby=standby)
    healthy, sick = sandbox.processor(slot="healthy"), SickProcessor(sandbox)
    sick.start()
    fill_tables(sandbox)
    assert sick.stop() == 0
    for file in sick.store.glob(files):
        with file.open("r+b") as content:
            content.seek(file.stat().st_size // 3)
            content.write(b"\xff" * 64)
    healthy.start()
    healthy.wait_ready()
    sick.start()

    wait_until_well(sick)
    wait_for_assignment(healthy, HEALTHY_SHARE, sick)
    fill_tables(sandbox)  # duplicates, which a store that had lost calls would open again
    sandbox.wait_decided(400, sick)
    sandbox.check()
    assert "Traceback" not in sick.stderr.read_text()


def test_a_directory_that_cannot_be_made_ends_the_first_start_before_it_joins(sandbox):
    sick = SickProcessor(sandbox)
    sick.volume.write_text("a file")
    sick.start()
    assert sick.wait_exit() == 2
    assert "store_directory: " in sick.stderr.read_text()
    assert "joining" not in sick.stderr.read_text()
