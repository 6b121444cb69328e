"""Records that no honest client sends, but anyone may: each gets its decision, and holds nobody up."""

import random
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.wire.codec import encode_event
from tests.support.independent.codec import MARKER, Codec
from tests.support.logs import builders
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]

HUGE_BYTES = 9 << 20
"""More than any topic takes, until it is compressed."""
UNKNOWN = 10_000
REPORTING_SCHEMA_READS = """
from epochfence.cli.main import main
from epochfence.log.kafka.schemas import TopicSchemaLookup

def report(lookup, read=TopicSchemaLookup._read_new_records):
    print("schemas read", flush=True)
    read(lookup)

TopicSchemaLookup._read_new_records = report
main()
"""


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox.apply()


@pytest.mark.parametrize("compression", ["zstd", "gzip"])
def test_a_record_that_only_compression_brings_through_is_undecodable_and_those_behind_it_are_decided(
    sandbox: Sandbox, compression: str
) -> None:
    sandbox.alter("tool-calls", "max.decompressed.message.bytes", str(10**9))  # as on a broker before 4.4
    processor = sandbox.processor()
    processor.start()
    call_ids = [sandbox.call_id_in(partition, "behind") for partition in range(sandbox.partitions)]
    huge_value = encode_event(builders.call(tool="x" * HUGE_BYTES, call_id=call_ids[0]))
    huge_key = b"k" * HUGE_BYTES
    huge = [(call_ids[0].encode(), huge_value), (huge_key, b""), (huge_key, None)]
    sandbox.send_raw("tool-calls", huge, compression)
    for call_id in call_ids:
        sandbox.send(builders.call(call_id=call_id, occurred_at_ms=2**50))
    sandbox.wait_decided(len(huge) + len(call_ids), processor)
    assert processor.stop() == 0, processor.excerpt()
    report = sandbox.check()
    assert report.counts["decisions"] == len(huge) + len(call_ids)
    assert report.counts["reason UNDECODABLE"] == len(huge)
    assert report.counts["verdict OPEN"] == len(call_ids)
    told = [decision for decision in decisions(sandbox) if decision["reason"] == "UNDECODABLE"]
    assert {(decision["call_id"], decision["event"]) for decision in told} == {("", "NONE")}


def decisions(sandbox: Sandbox) -> Iterator[dict[str, object]]:
    codec = Codec()
    return (codec.decode("decision", record.value) for part in sandbox.read("decisions") for record in part)


def test_made_up_fingerprints_do_not_cost_a_question_to_the_cluster_each(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance = random.Random(41)
    processor = sandbox.processor()
    monkeypatch.setattr(processor, "command", lambda: [sys.executable, "-c", REPORTING_SCHEMA_READS, "run"])
    sandbox.send_raw("results", ((f"c{n}".encode(), MARKER + chance.randbytes(8) + b"no body") for n in range(UNKNOWN)))
    processor.start()
    processor.wait_ready()
    sandbox.wait_decided(UNKNOWN, processor)
    assert processor.stop() == 0, processor.excerpt()
    assert sandbox.check().counts["reason UNDECODABLE"] == UNKNOWN
    assert 0 < processor.stdout.read_text().count("schemas read") < UNKNOWN / 10
