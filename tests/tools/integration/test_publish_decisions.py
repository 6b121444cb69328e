"""`epochfence publish --decisions`. Its topic is read with Kafka's clients, and compared with the log."""

import json
import os
import re
import signal
import socket
import subprocess
import time
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic

from epochfence.errors import ClusterError, UsageError
from epochfence.log.kafka.reader import CommittedReader
from epochfence.operations.publishing import decision_topics
from epochfence.operations.publishing.gapless_writer import GaplessWriter
from epochfence.operations.publishing.publisher import PublisherOptions, publish_topics
from epochfence.protocol import ledgers
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_body, get_frame
from tests.support.logs import builders
from tests.support.processes import tutorial
from tests.support.processes.verbs import ROOT, command_line, environment
from tests.support.servers import kafka_tools
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.integration

TOPIC = "published-decisions"
DECODER = OutputDecoder(NoLookup())


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        sandbox.apply().processor().start()
        yield sandbox


@contextmanager
def publisher(sandbox, *options, state="state"):
    where = ["--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix, "--metrics-address", ""]
    command = command_line("publish", "--decisions", "--state", str(sandbox.directory / state), *where, *options)
    with subprocess.Popen(
        command, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def once(sandbox, *options, exit_code=0, state="state"):
    with publisher(sandbox, "--once", "--no-outcomes", *options, state=state) as process:
        output = process.communicate(timeout=120)[0]
    assert process.returncode == exit_code, output
    return output


def decide(sandbox, events):
    events = list(events)
    before = sandbox.decided()
    sandbox.send_all(events)
    sandbox.wait_decided(before + len(events))


def cancellations(name, count):
    return [builders.timeout(1, call_id=f"{name}-{number}") for number in range(count)]


def ledger_requests(count):
    return [
        ledgers.build_ledger_request("e", f"l{n}", ledgers.APPEND, b"entry", None, 0, "", wall_clock_ms())
        for n in range(count)
    ]


def published(sandbox):
    """The records of each partition. The topic may not exist yet."""
    if sandbox.prefix + TOPIC not in sandbox.admin.list_topics(timeout=60).topics:
        return [[], []]
    return [[json.loads(record.value) for record in part] for part in sandbox.read(TOPIC)]


def published_seqs(sandbox):
    return [[record["seq"] for record in part] for part in published(sandbox)]


def seqs_of_calls(sandbox):
    decisions = [[DECODER.decode_decision(record.value) for record in part] for part in sandbox.read("decisions")]
    return [[one.seq for one in part if not one.call_id.startswith("~ledger/")] for part in decisions]


def without_repeats(seqs):
    """The guide's rule for consumers."""
    kept = [0]
    for seq in seqs:
        if seq > kept[-1]:
            kept.append(seq)
    return kept[1:]


def test_no_decision_is_missing_or_repeated_whatever_happens_to_the_state_file(sandbox):
    state = sandbox.directory / "state.decisions"
    decide(sandbox, [*cancellations("a", 300), *ledger_requests(10)])
    assert "published 300 records" in once(sandbox)
    stale = state.read_bytes()

    sandbox.add_partitions(TOPIC, 3)
    decide(sandbox, cancellations("b", 20))
    state.unlink()
    assert "published 20 records" in once(sandbox)
    state.write_bytes(stale)
    assert "published 0 records" in once(sandbox)
    assert published_seqs(sandbox) == seqs_of_calls(sandbox)
    for partition, records in enumerate(sandbox.read(TOPIC)):
        fields = [json.loads(record.value) for record in records]
        assert [(one["partition"], one["call_id"]) for one in fields] == [(partition, r.key.decode()) for r in records]

    for partition in (0, 1):  # as retention does
        sandbox.delete_records(TOPIC, partition, sandbox.end(TOPIC, partition))
    decide(sandbox, cancellations("c", 1))
    assert "published 1 record" in once(sandbox)


def test_a_kill_a_second_publisher_and_a_new_topic_cause_only_repeats(sandbox):
    def is_complete():
        return list(map(without_repeats, published_seqs(sandbox))) == expected

    decide(sandbox, cancellations("first", 2))
    with publisher(sandbox, "--no-outcomes") as killed:
        until(lambda: any(published(sandbox)), "it publishes")
        written = sandbox.end(TOPIC, 0)
        sandbox.send_all(cancellations("a", 3_000))
        until(lambda: sandbox.end(TOPIC, 0) > written, "it is in the middle of its work")
        killed.kill()
    with publisher(sandbox, "--no-outcomes") as one, publisher(sandbox, "--no-outcomes", state="other") as other:
        sandbox.wait_decided(3_002)
        expected = seqs_of_calls(sandbox)
        until(is_complete, "both have caught up")
        until(lambda: (sandbox.directory / "other.decisions").exists(), "both run")
        decide(sandbox, cancellations("b", 20))
        expected = seqs_of_calls(sandbox)
        until(lambda: sum(r["call_id"][0] == "b" for part in published(sandbox) for r in part) == 20, "one writes")
        assert is_complete()
        other.terminate()
        assert other.wait(60) == 0

        os.kill(one.pid, signal.SIGSTOP)  # or it would create the topic before the test has seen it gone
        sandbox.delete(TOPIC)
        os.kill(one.pid, signal.SIGCONT)
        until(lambda: published_seqs(sandbox) == expected, "the new topic is filled", 120)


def test_a_topic_that_is_deleted_while_its_last_records_are_read_ends_the_wait(sandbox, monkeypatch):
    def delete_and_open(*arguments):
        sandbox.delete(TOPIC)
        return CommittedReader(*arguments)

    decide(sandbox, cancellations("a", 10))
    once(sandbox)
    monkeypatch.setattr(decision_topics, "CommittedReader", delete_and_open)
    settings = load_settings(topic_prefix=sandbox.prefix)
    options = PublisherOptions(state=sandbox.directory / "state", decisions=True, outcomes=False, metrics_address="")
    deadline_s = time.monotonic() + 25
    with pytest.raises(ClusterError, match="cannot be described"):
        publish_topics(settings, sandbox.bootstrap, options, lambda: time.monotonic() > deadline_s)
    assert "published 10 records" in once(sandbox)


def test_void_decisions_are_left_out_also_after_a_start_in_the_middle_of_a_run(sandbox):
    decide(sandbox, [builders.timeout(1, call_id=sandbox.call_id_in(0, f"a{number}")) for number in range(200)])
    sandbox.stop_all()
    *_, last = decisions = [DECODER.decode_decision(record.value) for record in sandbox.read("decisions")[0]]
    chain = last.checkpoint.chain
    sealing = replace(last.checkpoint, seq=202, continues=chain.decisions, chain=chain._replace(decisions=b"n" * 32))
    writer = Producer({"bootstrap.servers": sandbox.bootstrap})

    def append(call_id, seq, checkpoint=None):
        body = encode_body("decision", replace(last, call_id=call_id, seq=seq, checkpoint=checkpoint))
        writer.produce(f"{sandbox.prefix}decisions", get_frame("decision") + body, call_id.encode(), 0)
        assert writer.flush(60) == 0

    append("void: continues nothing", 201, replace(sealing, seq=201, continues=b"x" * 32))
    append("void: torn", 201)
    assert "published 200 records" in once(sandbox)
    append("counts", 201)
    append("seals", 202, sealing)
    append("unsealed", 203)
    assert "published 2 records" in once(sandbox)
    expected = [*(one.call_id for one in decisions), "counts", "seals"]
    assert [record["call_id"] for record in published(sandbox)[0]] == expected

    # A publisher that died after the first record of that run has left this as the last record.
    counts = sandbox.read(TOPIC)[0][-2]
    ids, *_ = json.loads((sandbox.directory / "state.decisions").read_text())
    position = f"{' '.join(ids)} 201 {json.loads(counts.value)['offset']}"
    writer.produce(sandbox.prefix + TOPIC, counts.value, b"counts", 0, headers={"epochfence.position": position})
    assert writer.flush(60) == 0
    once(sandbox, state="lost")
    assert [record["call_id"] for record in published(sandbox)[0]] == [*expected, "counts", "seals"]


def test_an_archive_stops_only_a_publisher_that_has_missed_decisions(sandbox):
    def archive():
        sandbox.wait_for_markers("decisions")
        for partition in (0, 1):
            sandbox.delete_records("decisions", partition, sandbox.end("decisions", partition))

    decide(sandbox, cancellations("a", 10))
    decide(sandbox, ledger_requests(10))
    once(sandbox)
    archive()
    decide(sandbox, cancellations("b", 10))
    output = once(sandbox)
    assert ("published 10 records" in output, "left out" in output) == (True, False)

    decide(sandbox, cancellations("missed", 10))
    archive()
    decide(sandbox, cancellations("c", 10))
    Path(re.search(r"are archived.*delete (\S+)", once(sandbox, exit_code=4))[1]).unlink()
    output = once(sandbox, "--skip-archived")
    assert ("published 10 records" in output, "left out" in output) == (True, True)


def test_a_start_that_would_lose_or_confuse_decisions_is_refused(sandbox):
    topic = sandbox.prefix + TOPIC
    sandbox.admin.create_topics([NewTopic(topic, 1, config={"cleanup.policy": "compact"})])[topic].result(60)
    decide(sandbox, cancellations("a", 10))
    assert "set its cleanup.policy to delete" in once(sandbox, exit_code=2)
    sandbox.alter(TOPIC, "cleanup.policy", "delete")
    assert "add the missing partitions" in once(sandbox, exit_code=2)
    sandbox.add_partitions(TOPIC, 2)
    with socket.socket() as registry:  # it does not listen
        registry.bind(("127.0.0.1", 0))
        config = sandbox.directory / "avro.toml"
        config.write_text(f'schema_registry_url = "http://127.0.0.1:{registry.getsockname()[1]}"')
        assert "does not answer" in once(sandbox, "--format", "avro", "--config", str(config), exit_code=3)
    assert "published 10 records" in once(sandbox)

    sandbox.stop_all()
    sandbox.delete("decisions")
    sandbox.apply()
    assert f"delete {topic}" in once(sandbox, exit_code=2)


def test_no_record_follows_one_that_the_broker_has_refused(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        topic = prefix + TOPIC
        sandbox.admin.create_topics([NewTopic(topic, 1, config={"max.message.bytes": 20_000})])[topic].result(60)
        assert sandbox.end(TOPIC, 0) == 0
        writer = GaplessWriter(load_settings(), sandbox.bootstrap, topic, 1_000_000, lambda: False)
        with closing(writer):
            for size in (200_000, 10, 10):
                writer.write(0, b"key", os.urandom(size), [])
            with pytest.raises(UsageError, match=r"raise its max\.message\.bytes"):
                writer.flush()
        assert sandbox.end(TOPIC, 0) == 0


@pytest.mark.rotating(files="own servers")
def test_the_guides_connect_sink_reads_every_decision_whatever_the_senders_wrote(sandbox):
    now = wall_clock_ms()
    sandbox.send_raw("results", [(None, b"no key"), (b"\xff", b"no text"), (b"k" * 900_000, b"no id")])
    sandbox.wait_decided(3)
    bodies = {"text": b'{"seat": 12345678901234567890123}', "bytes": b"\xff\0", "large": b"\1" * 250_000}
    decide(sandbox, [builders.call(call_id=name, arguments=body, occurred_at_ms=now) for name, body in bodies.items()])
    once(sandbox, "--bodies")
    records = {record["call_id"]: record for part in published(sandbox) for record in part}
    assert (records[""]["reason"], records["k" * 1_000]["truncated"]) == ("UNDECODABLE", True)
    assert [records[name]["arguments"] for name in bodies] == [bodies["text"].decode(), "/wA=", None]

    (sink,) = tutorial.blocks((ROOT / "docs/guides/publish.md").read_text("utf-8"), "properties")
    file = sandbox.directory / "decisions.txt"
    file.touch()
    properties = sink.replace("=epochfence.", f"={sandbox.prefix}")
    with kafka_tools.connect_standalone(sandbox.bootstrap, properties, sandbox.directory) as worker:
        until(lambda: file.read_bytes().count(b"\n") == 6 or worker.poll() is not None, "the sink has written", 180)
        assert worker.poll() is None, (sandbox.directory / "connect.log").read_text()[-5_000:]
    # The sink prints the map that the converter has parsed.
    lines = file.read_text("utf-8").splitlines()
    read = [tuple(int(re.search(rf"[{{ ]{name}=(\d+)", line)[1]) for name in ("partition", "seq")) for line in lines]
    assert sorted(read) == [(partition, seq) for partition, seqs in enumerate(seqs_of_calls(sandbox)) for seq in seqs]
