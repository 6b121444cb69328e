"""The processor while it is killed, stopped, replaced and refused: every input gets one decision, and the right one.

Each test ends with the independent check, which reads nothing but the topics.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient

from epochfence.log.kafka.group_requests import describe_group
from epochfence.log.kafka.options import processor_consumer_config
from epochfence.settings import load_settings
from epochfence.wire.routing import partition_for_key
from tests.support.logs import builders
from tests.support.logs.load import pouring
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.verbs import run_verb
from tests.support.programs.leaving_processor import EARLY
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import NOTHING, Sandbox
from tests.support.waiting import stays, until

pytestmark = pytest.mark.integration

CLUSTER, LOG_CONTRADICTS, FENCED = 3, 4, 5


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox.apply()


def test_a_load_through_two_kills_a_stop_past_the_session_and_a_worker_that_comes_and_goes(sandbox: Sandbox) -> None:
    load = sandbox.load(seed=1)
    first, second = sandbox.processor(slot="first"), sandbox.processor(slot="second")
    with pouring(load, new_calls=6, pause_s=0.1):
        sandbox.start_through_kills(first, (200, 500))
        sandbox.wait_decided(800, first)

        second.start()
        theirs = second.wait_ready()
        assert len(theirs) == 2, "it has got its half of the four partitions"
        sandbox.wait_decided(1_100, first)
        first.suspend()
        # Nothing tells the second worker but the session timeout.
        assert second.wait_ready(times=2) == [0, 1, 2, 3]
        sandbox.wait_decided(sandbox.decided() + 1, second)
        first.resume()
        come_back_or_start_again(first)
        until(lambda: len(second.readies()[-1]) == 2, "the first worker has its half again")
        assert second.stop() == 0, second.excerpt()
        until(lambda: first.readies()[-1] == [0, 1, 2, 3], "the first worker has all of them")
        until(lambda: load.total > 2_500, "a few thousand events")
    sandbox.wait_decided(load.total, first)
    assert first.stop() == 0, first.excerpt()
    report = sandbox.check(load)
    assert load.aborted > 0
    for reason in ("MISROUTED", "UNDECODABLE", "OVERSIZED", "EXPIRED", "MALFORMED", "DOUBLE_COMPENSATION"):
        assert report.counts[f"reason {reason}"] > 0, f"the load had no {reason}"
    for verdict in ("OPEN", "FENCE", "COMMIT", "REJECT", "SETTLE", "ESCALATE"):
        assert report.counts[f"verdict {verdict}"] > 0, f"the load led to no {verdict}"


def come_back_or_start_again(processor: RunningProcessor) -> None:
    """One that was stopped at any moment of its work: between two transactions it joins again, in one it is fenced."""
    before = len(processor.readies())
    until(lambda: processor.exit_code is not None or len(processor.readies()) > before, "it has noticed")
    if processor.exit_code is not None:
        assert processor.exit_code == CLUSTER, processor.excerpt()
        processor.start()
        processor.wait_ready()


def test_kill_9_at_each_step_of_a_commit(sandbox: Sandbox) -> None:
    load = sandbox.load(seed=2)
    for point in ("fetched", "begin", "offsets", "pending", "commit", "committed"):
        victim = sandbox.held_processor(point)
        victim.start()
        victim.wait_ready()
        victim.hold()
        for _ in range(2):
            load.wave(8)
        until(victim.is_held, f"it stands at {point}")
        victim.kill()
        victim.release()
    load.finish()
    processor = sandbox.processor()
    processor.start()
    sandbox.finish(load, processor)


@pytest.mark.parametrize(
    ("point", "exit_code"),
    [
        ("begin", None),  # nothing of it is at the cluster: its place in the group is gone, and it asks for another
        ("commit", CLUSTER),  # its transaction timed out while it stood still, and that ended its producer
    ],
)
def test_a_zombie_that_wakes_up_when_another_has_its_partitions_decides_nothing(
    sandbox: Sandbox, point: str, exit_code: int | None
) -> None:
    load = sandbox.load(seed=3)
    zombie, heir = sandbox.held_processor(point, slot="zombie"), sandbox.processor(slot="heir")
    zombie.start()
    zombie.wait_ready()
    load.wave(16)
    sandbox.wait_decided(load.total, zombie)
    zombie.hold()
    sandbox.send(builders.call(call_id="the last one that it has read", occurred_at_ms=2**50))
    until(zombie.is_held, f"it stands at {point}")
    zombie.suspend()
    heir.start()
    assert heir.wait_ready() == [0, 1, 2, 3]
    sandbox.wait_decided(load.total + 1, heir)
    zombie.release()
    zombie.resume()
    if exit_code is None:
        zombie.wait_ready(times=2)
    else:
        assert zombie.wait_exit() == exit_code, zombie.excerpt()
        zombie.start()
        zombie.wait_ready()
    load.finish()
    sandbox.wait_decided(load.total + 1)
    assert heir.stop() == 0
    assert zombie.stop() == 0
    assert sandbox.check().counts["decisions"] == load.total + 1


def test_a_zombie_does_not_take_its_own_unanswered_join_for_another_process(sandbox: Sandbox) -> None:
    """The coordinator lists a member's new id at once. The member learns it when the rebalance is over."""
    zombie, heir = sandbox.held_processor("pending", slot="zombie"), sandbox.held_processor("fetched", slot="heir")
    zombie.start()
    zombie.wait_ready()
    zombie.hold()
    sandbox.send(builders.call(call_id="first", occurred_at_ms=2**50))
    until(zombie.is_held, "its offsets are pending")
    zombie.suspend()
    heir.hold()
    heir.start()
    until(heir.is_held, "the heir has the partitions, and delays the next rebalance")
    zombie.resume()
    until(zombie.has_lost_its_session, "its consumer has lost the session")
    zombie.release()
    assert zombie.wait_exit() == CLUSTER, zombie.excerpt()
    heir.release()
    sandbox.wait_decided(1, heir)
    assert heir.stop() == 0
    assert sandbox.check().counts["decisions"] == 1


def test_transactions_that_the_cluster_refuses_are_undone_and_decided_again(sandbox: Sandbox) -> None:
    load = sandbox.load(seed=4)
    processor = sandbox.processor()
    processor.start()
    processor.wait_ready()
    with pouring(load, new_calls=6, pause_s=0.05):
        for _ in range(3):
            sandbox.wait_decided(sandbox.decided() + 100, processor)
            aborts = aborted(processor)
            sandbox.alter("decisions", "max.message.bytes", "100")
            until(lambda aborts=aborts: aborted(processor) > aborts + 2, "it has aborted some")  # type: ignore[misc]
            sandbox.alter("decisions", "max.message.bytes", "8388608")
    sandbox.finish(load, processor)


@pytest.mark.parametrize(("moment", "has_void"), [("early", True), ("late", False)])
def test_after_an_abort_the_log_tells_what_became_of_the_transaction(
    cluster: Cluster, prefix: str, tmp_path: Path, moment: str, has_void: bool
) -> None:
    with Sandbox(cluster, prefix, tmp_path, partitions=1, commit_interval_ms=5_000) as sandbox:
        sandbox.apply().send_nothing(9_000)  # so many that they are handed over before the commit
        processor = sandbox.torn_processor(moment)
        processor.start()
        until(lambda: sandbox.sealed() == 9_000, "all that was sent is decided")
        until(lambda: "the log has a part" in processor.stderr.read_text("utf-8"), "it has looked at the log")
        assert processor.stop() == 0, processor.excerpt()
        assert (sum(map(len, sandbox.read("decisions"))) > 9_000) is has_void, "what became visible too early is void"
        verified = run_verb("audit", "verify", "--bootstrap-servers", sandbox.bootstrap, "--prefix", prefix)
        assert verified.returncode == 0, verified.stdout.decode()


@pytest.mark.parametrize(
    ("step", "calls"),
    [
        ("commit", 50),  # every task is sealed
        ("offsets", 800),  # so many that the transaction begins while the first task is sealed, before the second
    ],
)
def test_a_stop_whose_commit_is_aborted_leaves_nothing_undecided_behind(
    cluster: Cluster, prefix: str, tmp_path: Path, step: str, calls: int
) -> None:
    with Sandbox(
        cluster, prefix, tmp_path, partitions=2, commit_interval_ms=5_000, transaction_timeout_ms=10_000
    ) as sandbox:
        names = [sandbox.call_id_in(partition, f"{number}") for number in range(calls) for partition in range(2)]
        sandbox.apply().send_all(builders.call(call_id=name, occurred_at_ms=2**50) for name in names)
        leaving, processor = sandbox.leaving_processor(step), sandbox.processor()
        leaving.start()
        assert leaving.wait_exit() == 0, leaving.excerpt()
        assert "aborted while" in leaving.stderr.read_text("utf-8")
        assert list(map(len, sandbox.read("decisions"))) == [EARLY, EARLY]
        assert not any(sandbox.read("epoch-table")), "the table is not ahead of the decisions"
        processor.start()
        sandbox.wait_decided(len(names), processor)
        assert processor.stop() == 0, processor.excerpt()
        assert sandbox.check().counts["decisions"] == len(names)


def aborted(processor: RunningProcessor) -> int:
    return processor.stderr.read_text("utf-8").count("deciding again from the last commit")


def test_sigterm_in_the_middle_leaves_with_0_and_the_next_start_goes_on(sandbox: Sandbox) -> None:
    load = sandbox.load(seed=5)
    processor = sandbox.processor()
    with pouring(load, new_calls=6, pause_s=0.1):
        for _ in range(2):
            processor.start()
            processor.wait_ready()
            sandbox.wait_decided(sandbox.decided() + 100, processor)
            assert processor.stop() == 0, processor.excerpt()
    processor.start()
    sandbox.finish(load, processor)


def test_of_two_processes_with_one_slot_one_leaves_with_5_and_says_why_and_the_other_goes_on(sandbox: Sandbox) -> None:
    load = sandbox.load(seed=6)
    one, two = sandbox.processor(slot="same"), sandbox.processor(slot="same")
    with pouring(load, new_calls=4, pause_s=0.1):
        one.start()
        one.wait_ready()
        two.start()
        until(lambda: one.exit_code is not None or two.exit_code is not None, "one of them leaves")
        left, stayed = (one, two) if one.exit_code is not None else (two, one)
        assert left.exit_code == FENCED, left.excerpt()
        assert "slot" in the_one_line(left)
        stayed.wait_ready()
        sandbox.wait_decided(sandbox.decided() + 50, stayed)
    sandbox.finish(load, stayed)


def test_a_process_whose_slot_is_taken_while_it_joins_leaves_with_5(sandbox: Sandbox) -> None:
    slow = sandbox.held_processor("fetched", slot="slow")
    one, two = sandbox.processor(slot="same"), sandbox.processor(slot="same")
    slow.hold()
    slow.start()
    sandbox.send(builders.call(call_id="first", occurred_at_ms=2**50))
    until(slow.is_held, "it has the partitions, and delays the next rebalance")
    one.start()
    admin = AdminClient({"bootstrap.servers": sandbox.bootstrap})

    def member_ids() -> set[str]:
        return {member.member_id for member in describe_group(admin, f"{sandbox.prefix}processor").result().members}

    until(lambda: len(member_ids()) == 2, "the first one waits to join")
    before = member_ids()
    two.start()
    until(lambda: member_ids() != before, "the second one has taken its place")
    slow.release()
    assert len(two.wait_ready()) == 2
    assert one.wait_exit() == FENCED, one.excerpt()


def test_run_goes_on_if_the_member_that_has_taken_its_slot_sends_no_heartbeats(sandbox: Sandbox) -> None:
    """Such a member is also what a JoinGroup of the worker itself leaves behind, if the network has delayed it."""
    run = sandbox.processor(parent=True)
    run.start()
    run.wait_ready()
    settings = load_settings(topic_prefix=sandbox.prefix, session_timeout_ms=6_000)
    with closing(Consumer(processor_consumer_config(settings, sandbox.bootstrap, "main-0"))) as member:
        member.subscribe([sandbox.prefix + topic for topic in ("tool-calls", "timeouts", "results", "compensations")])
        until(lambda: (member.poll(0.05), member.assignment())[1], "it has the slot")
    assert run.wait_ready(times=2) == [0, 1, 2, 3]
    sandbox.send(builders.call(call_id="first", occurred_at_ms=2**50))
    sandbox.wait_decided(1, run)
    assert run.stop() == 0, run.excerpt()


def the_one_line(processor: RunningProcessor) -> str:
    said = processor.stderr.read_text("utf-8")
    assert "Traceback" not in said
    lines = [line for line in said.splitlines() if line.startswith("epochfence: ")]
    assert len(lines) == 1, said
    return lines[0]


def test_a_bug_in_the_fold_stops_its_partition_only_and_nothing_torn_is_left(sandbox: Sandbox) -> None:
    names = [sandbox.call_id_in(partition, name) for name in "abc" for partition in range(4)]
    for name in names:
        sandbox.send(builders.call(call_id=name, occurred_at_ms=2**50))
    bug, processor = sandbox.broken_processor(sandbox.call_id_in(2, "b")), sandbox.processor()
    bug.start()
    sandbox.wait_decided(9, bug)
    sandbox.send(builders.result(1, call_id=sandbox.call_id_in(3, "a")))
    sandbox.wait_decided(10, bug)
    stays(lambda: sandbox.decided() == 10, "nothing of the partition that is halted is decided", for_s=1.0)
    assert bug.stop() == 0, bug.excerpt()
    processor.start()
    sandbox.wait_decided(13, processor)
    assert processor.stop() == 0
    sandbox.check()


def test_a_bug_in_the_fold_of_the_only_partition_ends_the_process_and_nothing_torn_is_left(
    cluster: Cluster, prefix: str, tmp_path: Path
) -> None:
    """In a transaction that is longer than what is decided at one go: the first part of it is already written."""
    with Sandbox(cluster, prefix, tmp_path, partitions=1, commit_interval_ms=5_000) as sandbox:
        sandbox.apply().send_nothing(4_500)
        for name in "abc":
            sandbox.send(builders.call(call_id=name, occurred_at_ms=2**50))
        bug, processor = sandbox.broken_processor("b"), sandbox.processor()
        bug.start()
        assert bug.wait_exit() == LOG_CONTRADICTS, bug.excerpt()
        processor.start()
        sandbox.wait_decided(4_503, processor)
        assert processor.stop() == 0
        sandbox.check()


@pytest.mark.parametrize("partitions", [1, 2])
def test_the_table_of_a_halted_partition_does_not_need_the_inputs_that_were_decided(
    cluster: Cluster, prefix: str, tmp_path: Path, partitions: int
) -> None:
    """Who deletes a damaged batch deletes all before it. The last transactions had left the table for later."""
    with Sandbox(cluster, prefix, tmp_path, partitions=partitions, commit_interval_ms=1) as sandbox:
        sandbox.apply().send_nothing(9_000)
        number = partition_for_key(NOTHING, partitions)
        bad = sandbox.call_id_in(number, "b")
        sandbox.send(builders.call(call_id=bad, occurred_at_ms=2**50))
        bug, processor = sandbox.broken_processor(bad), sandbox.processor()
        bug.start()
        until(lambda: "partition halted" in bug.stderr.read_text("utf-8"), "the partition is halted")
        assert (bug.stop() if partitions > 1 else bug.wait_exit()) == (0 if partitions > 1 else LOG_CONTRADICTS)
        decided = len(sandbox.read("decisions")[number])
        assert decided > 0
        sandbox.delete_records("results", number, decided)
        processor.start()
        sandbox.wait_decided(9_001, processor)
        assert processor.stop() == 0, processor.excerpt()
