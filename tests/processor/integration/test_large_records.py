"""Records that only compression brings into a topic: each is rejected, backed up and restored, and stops nothing."""

import json
import random
from contextlib import closing

import pytest
from confluent_kafka import Producer

from epochfence.audit import open_export
from epochfence.audit.live_sources import ClusterSource
from epochfence.log.kafka.options import lookup_config
from epochfence.log.kafka.reader import CommittedReader
from epochfence.log.kafka.topic_metadata import fetch_message_limits
from epochfence.wire.codec import STAND_IN_VALUE, OutputDecoder, encode_event
from tests.releases.earlier_version import VERSION_0_9_0, EarlierProcessor, unpack_commit
from tests.support.logs import builders
from tests.support.processes.verbs import run_verb
from tests.support.waiting import until
from tests.tools.integration.test_backup_cluster import open_sandbox, recreate_topics, run, start

pytestmark = pytest.mark.rotating(files="workers")

HUGE = b"x" * 100_000_001


def send_batch(sandbox, compression, records, transaction=None, *, is_refused=False):
    """Send keys, values and headers to `tool-calls` in one batch."""
    config = {"bootstrap.servers": sandbox.bootstrap, "compression.type": compression, "linger.ms": 30_000}
    config |= {"message.max.bytes": 10**9, "batch.size": 10**9}
    producer = Producer(config | ({"transactional.id": f"{sandbox.prefix}sender"} if transaction else {}))
    producer.list_topics(f"{sandbox.prefix}tool-calls", timeout=60)
    if transaction:
        producer.init_transactions(60)
        producer.begin_transaction()
    errors = []
    for key, value, *headers in records:
        producer.produce(
            f"{sandbox.prefix}tool-calls", value, key, 0, headers=headers, on_delivery=lambda e, _: errors.append(e)
        )
    assert (producer.flush(60), list(map(bool, errors))) == (0, [is_refused] * len(records))
    if transaction:
        getattr(producer, f"{transaction}_transaction")(60)


def call(name, arguments=b"{}"):
    return name.encode(), encode_event(builders.call(call_id=name, arguments=arguments, occurred_at_ms=2**50))


def read_inputs(source):
    history, topic = source.partition(0), source.facts.input_topics[0]
    return list(history.read(topic, *history.bounds(topic)))


def read_verdicts(sandbox):
    source = ClusterSource(sandbox.settings, sandbox.bootstrap)
    history, topic = source.partition(0), source.facts.decisions_topic
    records = history.read(topic, 0, history.fetch_stable_offset(topic))
    decisions = (OutputDecoder(source.lookup).decode_decision(record.value) for record in records)
    return [(one.call_id, one.verdict) for one in decisions if one.input.topic == source.facts.input_topics[0]]


def verify(*where):
    verified = run_verb("audit", "verify", "--json", *where, timeout_s=120)
    assert (verified.returncode, json.loads(verified.stdout)["holds"]) == (0, True), verified.stderr


def test_huge_records_are_rejected_backed_up_and_restored_and_their_neighbours_count(cluster, prefix, tmp_path):
    with open_sandbox(cluster, prefix, tmp_path / "log", partitions=1) as sandbox:
        sandbox.alter("tool-calls", "max.decompressed.message.bytes", str(10**9))  # as on a broker before 4.4
        processor = start(sandbox)
        send_batch(sandbox, "none", [(b"refused", bytes(2 << 20))], "abort", is_refused=True)  # leaves only a marker
        padded = [call(f"padded-{number}", b" " * 200_000) for number in range(100)]  # more than one slice
        send_batch(sandbox, "zstd", [call("before"), (b"huge", HUGE), *padded, (*call("header"), ("h", HUGE))])
        send_batch(sandbox, "zstd", [call("aborted"), (b"huge", HUGE)], "abort")
        send_batch(sandbox, "zstd", [(HUGE, None), call("committed")], "commit")
        send_batch(sandbox, "gzip", [(b"huge", HUGE)])
        for size in (524_280, 600_000):  # just within the limit of an event, and beyond it. lz4 packs neither
            send_batch(sandbox, "gzip", [(b"hex", random.Random(size).randbytes(size).hex())])
        send_batch(sandbox, "zstd", [(b"large", HUGE[:20_000_000])], "commit")
        send_batch(sandbox, "none", [call("after")])
        rejected = "", "REJECT"
        expected = [("before", "OPEN"), rejected, *((key.decode(), "OPEN") for key, _ in padded), ("header", "OPEN")]
        expected += [
            rejected,
            ("committed", "OPEN"),
            rejected,
            ("hex", "REJECT"),
            rejected,
            rejected,
            ("after", "OPEN"),
        ]
        until(lambda: len(read_verdicts(sandbox)) >= len(expected), "all are decided", 120)
        assert read_verdicts(sandbox) == expected
        assert processor.stop() == 0, processor.excerpt()

        reader = CommittedReader(lookup_config(sandbox.settings, sandbox.bootstrap), f"{prefix}tool-calls")
        with closing(reader.consumer):
            reader.assign({0: 4})  # as a client reads a call's arguments
            records = []
            until(lambda: records.extend(reader.fetch(1).records) or records)
            assert records[0].value == padded[1][1]
        run(sandbox, tmp_path / "backup")
        inputs = read_inputs(open_export(tmp_path / "backup"))
        assert (inputs[0].offset, [record.value for record in inputs].count(STAND_IN_VALUE)) == (1, 3)

        recreate_topics(sandbox)
        limits = fetch_message_limits(sandbox.admin, [f"{prefix}tool-calls"])
        imported = run_verb("import", str(tmp_path / "backup"), *sandbox.where, timeout_s=120)
        assert imported.returncode == 0, imported.stderr
        assert read_inputs(ClusterSource(sandbox.settings, sandbox.bootstrap)) == inputs
        assert fetch_message_limits(sandbox.admin, [f"{prefix}tool-calls"]) == limits
        verify(*sandbox.where)


@pytest.mark.rotating
def test_a_huge_record_that_an_earlier_release_has_hashed_is_verified_and_replayed(cluster, prefix, tmp_path):
    with open_sandbox(cluster, prefix, tmp_path / "log", partitions=1) as sandbox:
        sandbox.alter("tool-calls", "max.decompressed.message.bytes", str(10**9))  # as on a broker before 4.4
        send_batch(sandbox, "gzip", [call("before"), (b"huge", HUGE)])
        old = sandbox.see_to(EarlierProcessor(cluster, prefix, tmp_path))
        old.package = unpack_commit(VERSION_0_9_0, tmp_path / "release")
        old.start()

        def has_decided_both():
            if old.exit_code is not None:  # on a busy machine, 0.9.0 takes a long decompression for a lost connection
                assert "Restart the processor" in old.excerpt(), old.excerpt()
                old.start()
            return len(read_verdicts(sandbox)) == 2

        until(has_decided_both, "both are decided", 120)
        assert old.stop() == 0, old.excerpt()
        sandbox._sender.produce(f"{prefix}epoch-table", None, b"\0checkpoint", 0)
        assert sandbox._sender.flush(60) == 0
        start(sandbox)
        verify(*sandbox.where)


@pytest.mark.parametrize("compression", ["gzip", "lz4"])
def test_the_broker_refuses_a_huge_record_and_repair_passes_a_huge_batch(cluster, prefix, tmp_path, compression):
    with open_sandbox(cluster, prefix, tmp_path / "log", partitions=1) as sandbox:
        send_batch(sandbox, compression, [(b"huge", HUGE[:9_000_000])], is_refused=True)
        send_batch(sandbox, compression, [(b"large", HUGE[:7_000_000])] * 10)
        send_batch(sandbox, compression, [call("after")])
        assert run_verb("repair", *sandbox.where).returncode == 0
        repaired = run_verb("repair", "--skip-large-batch", "--apply", *sandbox.where, timeout_s=120)
        assert b"from offset 0 to 9 stay undecided" in repaired.stdout, repaired.stderr
        start(sandbox)
        until(lambda: len(read_verdicts(sandbox)) == 2, "the next call is decided", 120)
        assert read_verdicts(sandbox) == [("", "REJECT"), ("after", "OPEN")]
