"""Outcomes are published again, after an archive and after an upgrade. Another client reads them."""

import json
import subprocess
import sys
from collections import Counter

import pytest

from epochfence.audit.export import export
from epochfence.audit.live_sources import FileSource
from epochfence.operations.archiving.cluster import ClusterArchiver
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_cluster import ClusterImport
from epochfence.protocol.admission import Parameters
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from tests.releases.earlier_version import VERSION_0_8_0, environment_of, unpack_commit
from tests.support.logs import builders
from tests.support.logs.file_clock import DAY_MS, FastLog
from tests.support.processes.verbs import environment
from tests.support.servers.sandbox import Sandbox

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="operations")]

ORDERS = [f"order-{number}" for number in range(12)]
KAFKA_PYTHON = """
import sys
sys.modules.update(dict.fromkeys(["lz4", "lz4.frame", "lz4f", "lz4framed", "cramjam", "snappy", "zstandard"]))
from kafka import KafkaConsumer
consumer = KafkaConsumer(sys.argv[1], bootstrap_servers=sys.argv[2], auto_offset_reset="earliest")
print(len([record for _, record in zip(range(50), consumer)]))
"""


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=4).apply() as sandbox:
        yield sandbox


@pytest.fixture
def earlier(tmp_path, held_rules):
    """The environment of release 0.8.0, whose publisher fails with the sandbox's short timeout."""
    variables = environment_of(unpack_commit(VERSION_0_8_0, tmp_path / "earlier"))
    return variables | {"EPOCHFENCE_TRANSACTION_TIMEOUT_MS": "10000"}


def publish(sandbox, *options, state="state", variables=None):
    where = "--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix
    command = [sys.executable, "-m", "epochfence", "publish", "--once", "--state", state, *options, *where]
    done = subprocess.run(
        command, env=variables or environment(), cwd=sandbox.directory, capture_output=True, text=True, timeout=120
    )
    return done.returncode, done.stdout + done.stderr


def read_newest(sandbox):
    return {record.key.decode(): json.loads(record.value) for part in sandbox.read("outcomes") for record in part}


def count_orders(sandbox, field="outcome"):
    return Counter(record[field] for call_id, record in read_newest(sandbox).items() if call_id in ORDERS)


def import_rolled_back_orders(sandbox):
    """Sixty days ago. One call is still open, so the archive keeps its partition, but not all undos of its orders."""
    path = sandbox.directory / "past"
    with FastLog(path, 60, Parameters(rules_version=3), sandbox.prefix) as past:
        past.send(past.tool_call("open"))
        past.send(*map(past.result, past.send(*map(past.tool_call, ORDERS))))
        undos = past.send(*(past.tool_call(f"undo/{order}") for order in ORDERS))
        for undo in undos:
            past.send(builders.timeout(1, call_id=undo.call_id))
            past.send(builders.compensation(2, call_id=undo.call_id, incarnation=undo.incarnation))
    export(FileSource(path), sandbox.directory / "export")
    settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)
    source = ImportSource(sandbox.directory / "export", sandbox.prefix, lambda words: None, Parameters(rules_version=3))
    ClusterImport(settings, sandbox.bootstrap).run(source)
    sandbox.processor().start()
    return ClusterArchiver(settings, sandbox.bootstrap, sandbox.directory / "archive", 45 * DAY_MS)


def test_the_upgrade_steps_mend_what_release_0_8_0_has_overwritten_after_an_archive(sandbox, earlier):
    archiver = import_rolled_back_orders(sandbox)
    assert publish(sandbox, variables=earlier)[0] == 0
    archiver.run(wall_clock_ms(), lambda message: None)

    _, said = publish(sandbox, "--skip-archived", state="lost")
    assert ("outcomes are unknown" in said, count_orders(sandbox)) == (True, {"undone": 12}), said
    publish(sandbox, state="lost by 0.8.0", variables=earlier)
    assert count_orders(sandbox)["done"] > 0

    code, said = publish(sandbox, "--archive", "archive", "--answers", state="new")
    assert (code, "archived" in said) == (0, False), said
    assert (count_orders(sandbox), count_orders(sandbox, "answer")) == ({"undone": 12}, {"done": 12})


def test_republish_writes_what_a_file_of_release_0_8_0_counts_as_published(sandbox, earlier):
    sandbox.processor().start()
    sandbox.send_all(builders.timeout(1, call_id=order) for order in ORDERS)
    sandbox.wait_decided(12)
    publish(sandbox, variables=earlier)
    sandbox.alter("outcomes", "cleanup.policy", "compact,delete")
    for partition in range(4):
        sandbox.delete_records("outcomes", partition, sandbox.end("outcomes", partition))
    sandbox.alter("outcomes", "cleanup.policy", "compact")
    assert "published 0 records" in publish(sandbox)[1]
    assert "published 12 records" in publish(sandbox, "--republish")[1]
    assert count_orders(sandbox) == {"failed": 12}
    assert "published 0 records" in publish(sandbox, variables=earlier)[1]  # a downgrade works too


@pytest.mark.parametrize("topic", ["outcomes", "published-decisions"])
def test_kafka_python_reads_the_topic_without_an_optional_codec(sandbox, topic):
    sandbox.processor().start()
    sandbox.send_all(builders.timeout(1, call_id=f"cancelled-{number}") for number in range(50))
    sandbox.wait_decided(50)
    publish(sandbox, "--decisions")
    command = [sys.executable, "-c", KAFKA_PYTHON, sandbox.prefix + topic, sandbox.bootstrap]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.stdout == "50\n", done.stderr
