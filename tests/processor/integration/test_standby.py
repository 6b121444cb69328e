"""Workers with `standby = true` hand partitions over without loading them. `make chaos` has more faults."""

import pytest

from tests.support.logs import builders
from tests.support.processes.status import ANY_PORT, asked, ports, samples
from tests.support.programs.compared_processor import ComparedProcessor, logged
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, transaction_timeout_ms=600_000, standby=True) as sandbox:
        yield sandbox.apply()


def send_calls(sandbox, name):
    sandbox.send_all(builders.call(call_id=sandbox.call_id_in(n, name), occurred_at_ms=2**50) for n in range(4))


def start_two(sandbox, staying, guest):
    send_calls(sandbox, "first")
    staying.start(*ANY_PORT)
    sandbox.wait_decided(4, staying)
    guest.start()
    assert guest.wait_ready() == [2, 3]
    until(lambda: logged(staying, "standing by"), "it follows what it has given up")


@pytest.mark.parametrize("on_disk", [False, True])
def test_a_join_and_a_death_within_a_transaction_load_no_table_and_wait_for_no_transaction_timeout(sandbox, on_disk):
    staying, guest = (ComparedProcessor(sandbox, slot, on_disk=on_disk) for slot in "ab")
    start_two(sandbox, staying, guest)
    load = sandbox.load(seed=3)
    load.wave(16)
    sandbox.wait_decided(load.total + 4, guest)
    port = ports(staying)["a-0"]
    until(lambda: samples(port).get("epochfence_standby_lag_records") == {("2",): 0, ("3",): 0}, "it has no lag")
    until(lambda: max(samples(port)["epochfence_standby_lag_seconds"].values()) < 5, "it is current")
    guest.hold()
    send_calls(sandbox, "second")
    until(guest.is_held, "its transaction is open")
    guest.kill()
    load.finish()
    sandbox.wait_decided(load.total + 8, staying)
    assert staying.stop() == 0
    assert [(one.count_cold_loads(), one.count_equal_promotions()) for one in (staying, guest)] == [(4, 2), (0, 2)]
    assert logged(staying, "a standby's copy is loaded again") == []
    sandbox.check()


def test_a_copy_behind_a_foreign_transaction_holds_up_no_other_partition(sandbox):
    staying, guest = (ComparedProcessor(sandbox, slot) for slot in "ab")
    start_two(sandbox, staying, guest)
    blocker = sandbox.transactional("blocker")
    blocker.begin_transaction()
    blocker.produce(sandbox.prefix + "epoch-table", b"aborted", b"aborted", 3)
    assert blocker.flush(30) == 0
    assert guest.stop() == 0
    send_calls(sandbox, "second")
    sandbox.wait_decided(7, staying)
    blocker.abort_transaction(30)
    sandbox.wait_decided(8, staying)
    assert staying.count_equal_promotions() == 2


def test_a_worker_whose_copies_cannot_load_still_joins_and_says_why_it_is_not_ready(sandbox):
    sandbox.alter("epoch-table", "delete.retention.ms", "0")
    staying, guest = sandbox.processor(slot="a"), sandbox.processor(*ANY_PORT, slot="b")
    staying.start()
    staying.wait_ready()
    guest.start()
    assert guest.wait_ready() == [2, 3]
    send_calls(sandbox, "first")
    sandbox.wait_decided(4, guest)
    port = ports(guest)["b-0"]
    until(lambda: "the standby of partition 0 is loading" in str(asked(port, "/ready")), "it says why")
