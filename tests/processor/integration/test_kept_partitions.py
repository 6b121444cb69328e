"""A worker does not load again the partitions that it keeps through a rebalance, unless another one has written."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.support.logs import builders
from tests.support.processes.processor_process import RunningProcessor
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path, transaction_timeout_ms=60_000) as sandbox:
        yield sandbox.apply()


def logged(processor: RunningProcessor, event: str) -> list[int]:
    lines = processor.stderr.read_text().split("\n")[:-1]
    return [json.loads(line)["partition"] for line in lines if f'"{event}"' in line]


def send_calls(sandbox: Sandbox, name: str, *partitions: int) -> None:
    sandbox.send_all(builders.call(call_id=sandbox.call_id_in(n, name), occurred_at_ms=2**50) for n in partitions)


def gain_a_partition_that_cannot_load(sandbox: Sandbox) -> tuple[RunningProcessor, Producer]:
    """A worker that decides partitions 0 to 2, and restores 3 until the producer's transaction ends."""
    staying, guest = sandbox.processor(slot="a"), sandbox.processor(slot="b")
    send_calls(sandbox, "first", 0, 1, 2, 3)
    staying.start()
    sandbox.wait_decided(4, staying)
    guest.start()
    assert staying.wait_ready(times=2) == [0, 1]
    assert (logged(staying, "restored"), logged(staying, "kept")) == ([0, 1, 2, 3], [0, 1])
    guest.wait_ready()

    blocker = sandbox.transactional("blocker")
    blocker.begin_transaction()
    blocker.produce(sandbox.prefix + "epoch-table", b"aborted", b"aborted", 3)
    assert blocker.flush(30) == 0
    assert guest.stop() == 0
    until(lambda: logged(staying, "restored")[4:] == [2], "it has gained the partitions")
    send_calls(sandbox, "second", 0, 1, 2, 3)
    sandbox.wait_decided(7, staying)
    return staying, blocker


def test_a_restore_ends_when_its_partition_goes_to_another_worker(sandbox: Sandbox) -> None:
    staying, blocker = gain_a_partition_that_cannot_load(sandbox)
    sandbox.processor(slot="z").start()
    assert staying.wait_ready(times=3) == [0, 1]
    blocker.abort_transaction(30)
    send_calls(sandbox, "third", 0, 1, 2, 3)
    sandbox.wait_decided(12, staying)
    sandbox.stop_all()
    assert logged(staying, "restored")[4:] == [2]
    sandbox.check()


def test_kept_partitions_are_decided_while_gained_ones_load_also_through_another_rebalance(sandbox: Sandbox) -> None:
    staying, blocker = gain_a_partition_that_cannot_load(sandbox)
    first = sandbox.processor(slot="0")
    first.start()
    assert first.wait_ready() == [0, 1]
    send_calls(sandbox, "third", 0, 1, 2, 3)
    sandbox.wait_decided(10, staying)
    assert len(staying.readies()) == 2
    blocker.abort_transaction(30)
    assert staying.wait_ready(times=3) == [2, 3]
    sandbox.wait_decided(12, staying)
    assert logged(staying, "restored")[4:] == [2, 3]
    sandbox.stop_all()
    sandbox.check()


def test_a_zombie_loads_again_only_the_partition_that_its_heir_has_written_to(sandbox: Sandbox) -> None:
    zombie, heir = sandbox.processor(slot="a"), sandbox.processor(slot="b")
    zombie.start()
    zombie.wait_ready()
    zombie.suspend()
    heir.start()
    send_calls(sandbox, "first", 1)
    sandbox.wait_decided(1, heir)
    assert heir.stop() == 0
    zombie.resume()
    zombie.wait_ready(times=2)
    assert (logged(zombie, "restored")[4:], logged(zombie, "kept")) == ([1], [0, 2, 3])
    send_calls(sandbox, "second", 0, 1, 2, 3)
    sandbox.wait_decided(5, zombie)
    sandbox.stop_all()
    sandbox.check()
