"""`epochfence repair` on a real cluster: a start that refuses, what would mend it, and a start that does not."""

import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import ConsumerGroupDescription

from epochfence.errors import FencedError
from epochfence.operations import repair as repair_module
from epochfence.settings import load_settings
from tests.support.independent.codec import Codec
from tests.support.logs import builders
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.verbs import command_line, environment, run_verb
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="operations")]

SOMETHING, USAGE, LOG, FENCED = 1, 2, 4, 5


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox.apply()


def command(sandbox: Sandbox, *options: str) -> list[str]:
    return command_line("repair", "--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix, *options)


def repair(sandbox: Sandbox, *options: str) -> tuple[int, list[str], str]:
    """The exit code, the lines, and what went to standard error."""
    done = subprocess.run(
        command(sandbox, *options),
        capture_output=True,
        timeout=90,
        cwd=sandbox.directory,  # with the settings of the processors there
        env=environment(),
        check=False,
    )
    said = done.stderr.decode()
    assert "Traceback" not in said
    return done.returncode, done.stdout.decode().splitlines(), said


def verified(sandbox: Sandbox) -> tuple[int, str]:
    done = run_verb("audit", "verify", "--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix)
    return done.returncode, done.stdout.decode() + done.stderr.decode()


def refuses(processor: RunningProcessor) -> str:
    said = processor.stderr.stat().st_size if processor.stderr.exists() else 0
    processor.start()
    assert processor.wait_exit() == LOG, processor.excerpt()
    return processor.stderr.read_text("utf-8")[said:]


def decided_some(sandbox: Sandbox, processor: RunningProcessor) -> str:
    """Two calls in partition 1, and a result; returns the call_id of the first."""
    name = sandbox.call_id_in(1, "kept")
    offset = sandbox.send(builders.call(call_id=name, occurred_at_ms=2**50))
    sandbox.send(builders.call(call_id=sandbox.call_id_in(1, "other"), occurred_at_ms=2**50))
    processor.start()
    sandbox.wait_decided(2, processor)
    sandbox.send(builders.result(1, call_id=name, incarnation=offset))
    sandbox.wait_decided(3, processor)
    assert processor.stop() == 0
    return name


def test_a_gap_is_shown_accepted_and_said_for_ever(sandbox: Sandbox) -> None:
    processor = sandbox.processor()
    name = decided_some(sandbox, processor)
    lost = [sandbox.send(builders.call(call_id=sandbox.call_id_in(1, f"lost{n}"))) for n in range(3)]
    kept = sandbox.call_id_in(1, "later")
    sandbox.send(builders.call(call_id=kept, occurred_at_ms=2**50))
    sandbox.delete_records("tool-calls", 1, lost[-1] + 1)
    assert "`epochfence repair` to see how to recover" in refuses(processor)

    before = sandbox.ends()
    code, lines, _ = repair(sandbox)
    assert code == SOMETHING
    gap = f"accept that the records of {sandbox.prefix}tool-calls from offset {lost[0]} to {lost[-1]} are lost"
    assert [gap in line for line in lines] == [False, True, False, False]
    assert sandbox.ends() == before, "a look writes nothing"

    code, lines, _ = repair(sandbox, "--apply")
    assert code == 0, lines
    assert lines[1].startswith(f"partition 1: done: {gap}")
    assert repair(sandbox)[0] == 0
    processor.start()
    assert processor.wait_ready() == [0, 1, 2, 3]
    sandbox.wait_decided(5, processor)  # three, the repair, and the call that came later
    sandbox.send(builders.timeout(1, call_id=kept))
    sandbox.send(builders.timeout(1, call_id=name))
    sandbox.wait_decided(7, processor)
    assert processor.stop() == 0
    codec = Codec()
    said = [codec.decode("decision", record.value) for record in sandbox.read("decisions")[1]]
    assert [(one["verdict"], one["reason"]) for one in said] == [
        ("OPEN", "NONE"),
        ("OPEN", "NONE"),
        ("COMMIT", "NONE"),
        ("REJECT", "REPAIRED"),
        ("OPEN", "NONE"),
        ("FENCE", "NONE"),
        ("REJECT", "ALREADY_COMMITTED"),
    ]
    code, text = verified(sandbox)
    assert code == SOMETHING, text
    assert "VERIFIED IN PART" in text
    assert f"repair at seq 4 skipped {sandbox.prefix}tool-calls from offset {lost[0]} to {lost[-1]}" in text


def test_a_table_that_somebody_else_wrote_to_is_made_anew(sandbox: Sandbox) -> None:
    load, processor = sandbox.load(seed=61), sandbox.processor()
    load.wave(30)
    processor.start()
    sandbox.wait_decided(load.total, processor)
    assert processor.stop() == 0
    stranger = Producer({"bootstrap.servers": sandbox.bootstrap, "acks": -1})
    stranger.produce(sandbox.prefix + "epoch-table", b"no call record", b"stranger", 2)
    assert stranger.flush(30) == 0
    assert "`epochfence repair` rebuilds the table from decisions" in refuses(processor)

    code, lines, _ = repair(sandbox, "--json")
    assert code == SOMETHING
    assert [json.loads(line)["rebuild_table"] for line in lines] == [False, False, True, False]
    assert repair(sandbox, "--partition", "2", "--apply")[0] == 0
    processor.start()
    assert processor.wait_ready() == [0, 1, 2, 3]
    load.wave(10)
    sandbox.wait_decided(load.total, processor)
    assert processor.stop() == 0
    sandbox.check(load)
    assert verified(sandbox)[0] == 0


def test_a_log_that_cannot_be_repaired_is_left_as_it_is(sandbox: Sandbox) -> None:
    processor = sandbox.processor()
    decided_some(sandbox, processor)
    sandbox.delete("results")
    sandbox.apply()
    refuses(processor)
    before = sandbox.ends()
    for options in ((), ("--apply",)):
        code, lines, said = repair(sandbox, *options)
        assert code == LOG
        assert "it was deleted and created again" in "\n".join(lines) + said
        assert "another topic_prefix" in "\n".join(lines) + said
    assert sandbox.ends() == before


def test_it_is_refused_while_a_processor_runs_and_leaves_the_group_at_once_when_it_is_done(sandbox: Sandbox) -> None:
    processor = sandbox.processor()
    processor.start()
    processor.wait_ready()
    code, _, said = repair(sandbox, "--apply")
    assert code == USAGE
    assert "has members (main-0): stop every processor first" in said
    assert processor.stop() == 0
    assert repair(sandbox, "--apply") == (0, [f"partition {n}: nothing to repair" for n in range(4)], "")
    group = f"{sandbox.prefix}processor"
    assert sandbox.admin.describe_consumer_groups([group])[group].result(timeout=60).members == []
    processor.start()
    processor.wait_ready()
    assert processor.stop() == 0


def make_a_gap(sandbox: Sandbox, processor: RunningProcessor) -> None:
    decided_some(sandbox, processor)
    lost = sandbox.send(builders.call(call_id=sandbox.call_id_in(1, "lost")))
    sandbox.send(builders.call(call_id=sandbox.call_id_in(1, "later"), occurred_at_ms=2**50))
    sandbox.delete_records("tool-calls", 1, lost + 1)


def held_in_the_middle(sandbox: Sandbox, processor: RunningProcessor) -> tuple["subprocess.Popen[bytes]", Producer]:
    """A repair of a gap that waits for somebody's open transaction, in its seat; and that somebody."""
    make_a_gap(sandbox, processor)
    somebody = sandbox.transactional("somebody")
    somebody.begin_transaction()
    somebody.produce(sandbox.prefix + "decisions", b"not committed", b"7", 1)
    somebody.flush(30)
    held = subprocess.Popen(
        command(sandbox, "--apply"), stderr=subprocess.PIPE, cwd=sandbox.directory, env=environment()
    )
    until(lambda: has_its_partitions(sandbox), "it has its seat")
    return held, somebody


def test_a_processor_that_is_started_meanwhile_waits_until_the_repair_is_done(sandbox: Sandbox) -> None:
    processor = sandbox.processor()
    held, somebody = held_in_the_middle(sandbox, processor)
    processor.start()
    until(lambda: members(sandbox) == {"repair", "main-0"}, "a processor joins")
    somebody.abort_transaction(30)
    _, said = held.communicate(timeout=60)
    assert held.returncode == 0, said.decode()
    assert processor.wait_ready() == [0, 1, 2, 3]
    sandbox.wait_decided(5, processor)
    assert processor.stop() == 0


def test_a_repair_that_stood_still_and_lost_its_place_writes_nothing(sandbox: Sandbox) -> None:
    processor = sandbox.processor()
    held, somebody = held_in_the_middle(sandbox, processor)
    # Before this line a request may be open. Its time would run out during the pause, and that is another error.
    assert b"waiting for an open transaction" in held.stderr.readline()
    held.send_signal(signal.SIGSTOP)
    processor.start()
    until(lambda: members(sandbox) == {"main-0"}, "the group has forgotten it")
    held.send_signal(signal.SIGCONT)
    somebody.abort_transaction(30)
    _, said = held.communicate(timeout=60)
    assert held.returncode == FENCED, said.decode()
    assert "it lost its consumer group membership" in said.decode()
    assert processor.wait_exit() == LOG  # the gap is there, as before
    assert len(sandbox.read("decisions")[1]) == 3


def test_a_repair_that_has_joined_again_beside_a_processor_writes_nothing(sandbox, monkeypatch):
    processor = sandbox.processor()
    make_a_gap(sandbox, processor)

    def is_shared():
        return sum(bool(member.assignment.topic_partitions) for member in described(sandbox).members) == 2

    class Overtaken(Consumer):
        """One poll gives it all partitions and takes them away. librdkafka then joins again by itself."""

        def subscribe(self, topics, on_assign):
            def assigned(*told):
                events.append("given")
                on_assign(*told)

            super().subscribe(topics, on_assign=assigned, on_revoke=lambda *_: events.append("taken"))

        def poll(self, timeout):
            message = super().poll(timeout)
            if events == ["given"]:
                processor.start()
                until(lambda: Consumer.poll(self, 0) is None and "taken" in events, "they are taken away")
                until(is_shared, "both have partitions")
            return message

    events = []
    monkeypatch.setattr(repair_module, "Consumer", Overtaken)
    settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)
    with pytest.raises(FencedError, match="lost its consumer group membership"):
        repair_module.ClusterRepairer(settings, sandbox.bootstrap).repair(None, print)
    assert len(sandbox.read("decisions")[1]) == 3


def members(sandbox: Sandbox) -> set[str]:
    return {member.group_instance_id for member in described(sandbox).members}


def has_its_partitions(sandbox: Sandbox) -> bool:
    """One that is only about to be given them has no seat that it could lose."""
    return any(member.assignment.topic_partitions for member in described(sandbox).members)


def described(sandbox: Sandbox) -> ConsumerGroupDescription:
    group = f"{sandbox.prefix}processor"
    group_described: ConsumerGroupDescription = sandbox.admin.describe_consumer_groups([group])[group].result(
        timeout=60
    )
    return group_described
