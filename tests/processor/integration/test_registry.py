"""Lookups by id in a real registry, also while it is down."""

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext

from epochfence.errors import ClusterError
from epochfence.wire.registry import Registry
from tests.support.logs import builders
from tests.support.logs.written_log import where
from tests.support.processes.verbs import run_verb
from tests.support.servers import registry_server
from tests.support.servers.ports import free_port
from tests.support.servers.registry_server import RegistryServer
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.rotating(files="own servers")
SCHEMA_DIRECTORY = Path(__file__).parents[3] / "schemas"
ANSWER_S = 60.0


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RegistryServer]:
    with registry_server.provide(tmp_path_factory.mktemp("registry")) as running:
        yield running


class Log:
    """Lines that were logged, and an event for the first of them."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.has_line = threading.Event()

    def __call__(self, line: str) -> None:
        self.lines.append(line)
        self.has_line.set()


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def in_background() -> Iterator[Callable[[Callable[[], str | None]], "Future[str | None]"]]:
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit


def never() -> bool:
    return False


@pytest.mark.parametrize("name", ["tool_call", "decision"])
def test_a_registered_schema_is_read_by_its_id(server: RegistryServer, log: Log, name: str) -> None:
    text = (SCHEMA_DIRECTORY / f"{name}.avsc").read_text()
    schema_id = server.register(f"{name}-value", text)
    registry = Registry(server.url, never, log)
    read = registry.fetch_schema(schema_id)
    assert read is not None
    assert json.loads(read) == json.loads(text)
    assert log.lines == []


def test_an_id_that_the_registry_does_not_know_is_none_until_it_does(server: RegistryServer, log: Log) -> None:
    registry = Registry(server.url, never, log)
    text = '{"type": "record", "name": "LateComer", "fields": []}'
    newest = server.register("first-value", '{"type": "record", "name": "First", "fields": []}')
    for unknown in (newest + 1, 2_000_000_000, (1 << 31) - 1, 1 << 31, (1 << 32) - 1, 0):
        assert registry.fetch_schema(unknown) is None
    assert server.register("late-value", text) == newest + 1
    found = registry.fetch_schema(newest + 1)
    assert found is not None
    assert json.loads(found) == json.loads(text)
    assert log.lines == []


def test_an_id_of_anything_but_one_whole_avro_schema_gives_no_schema(server: RegistryServer, log: Log) -> None:
    registry = Registry(server.url, never, log)
    object_schema = '{"$schema": "http://json-schema.org/draft-07/schema#", "type": "object"}'
    json_schema = server.register("json-value", object_schema, schemaType="JSON")
    assert registry.fetch_schema(json_schema) is None
    server.register("inner-value", '{"type": "record", "name": "Inner", "fields": []}')
    outer = '{"type": "record", "name": "Outer", "fields": [{"name": "inner", "type": "Inner"}]}'
    reference = {"name": "Inner", "subject": "inner-value", "version": 1}
    assert registry.fetch_schema(server.register("outer-value", outer, references=[reference])) is None
    assert log.lines == []


def test_a_lookup_waits_while_the_registry_is_down_and_what_was_found_stays(
    server: RegistryServer, log: Log, in_background: Callable[[Callable[[], str | None]], "Future[str | None]"]
) -> None:
    text = '{"type": "record", "name": "Patient", "fields": []}'
    waited_for = server.register("patient-value", text)
    known = server.register("known-value", '{"type": "record", "name": "Known", "fields": []}')
    secret_url = server.url.replace("http://", "http://reader:s3cret@")
    registry = Registry(secret_url, never, log)
    known_text = registry.fetch_schema(known)
    server.stop()
    try:
        assert registry.fetch_schema(known) == known_text
        assert log.lines == []
        lookup = in_background(lambda: registry.fetch_schema(waited_for))
        assert log.has_line.wait(ANSWER_S)
        assert not lookup.done()
    finally:
        server.start()
    found = lookup.result(ANSWER_S)
    assert found is not None
    assert json.loads(found) == json.loads(text)
    assert all(server.url in line and f"schema {waited_for}" in line for line in log.lines)
    assert "s3cret" not in "".join(log.lines)


def test_a_stop_ends_the_wait(
    log: Log, in_background: Callable[[Callable[[], str | None]], "Future[str | None]"]
) -> None:
    stopped = threading.Event()
    nobody = f"http://reader:s3cret@127.0.0.1:{free_port()}"
    registry = Registry(nobody, stopped.is_set, log, max_backoff_ms=3_600_000, initial_backoff_ms=3_600_000)
    lookup = in_background(lambda: registry.fetch_schema(1))
    try:
        assert log.has_line.wait(ANSWER_S)
    finally:
        stopped.set()
    with pytest.raises(ClusterError, match="stopped while waiting for schema 1") as raised:
        lookup.result(ANSWER_S)
    assert "s3cret" not in str(raised.value)


def test_confluents_deserializer_reads_published_outcomes_and_decisions(server, cluster, prefix, tmp_path):
    (tmp_path / "publish.toml").write_text(f'schema_registry_url = "{server.url}"')
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply().processor().start()
        sandbox.send(builders.call(occurred_at_ms=2**50, labels={"order": "4711"}))
        sandbox.wait_decided(1)
        sandbox.send(builders.result(1))
        sandbox.wait_decided(2)
        options = ["--answers", "--decisions", "--bodies", "--once", "--state", str(tmp_path / "publish.db")]
        options += ["--config", str(tmp_path / "publish.toml"), *where(cluster, prefix)]
        done = run_verb("publish", "--format", "avro", *options)
        summary = f"published 1 record to {prefix}outcomes and 2 records to {prefix}published-decisions\n"
        assert done.stdout.decode() == summary, done.stderr
        refused = run_verb("publish", "--format", "json", *options)
        assert (refused.returncode, b"use --format avro" in refused.stderr) == (2, True)
        ((record,),) = sandbox.read("outcomes")
        (decisions,) = sandbox.read("published-decisions")
    deserialize = AvroDeserializer(SchemaRegistryClient({"url": server.url}))
    read = deserialize(record.value, SerializationContext(f"{prefix}outcomes", MessageField.VALUE))
    assert read.items() >= {"outcome": "done", "labels": {"order": "4711"}, "answer": '"seat 12 held"'}.items()
    context = SerializationContext(f"{prefix}published-decisions", MessageField.VALUE)
    opened, committed = (deserialize(decision.value, context) for decision in decisions)
    assert opened.items() >= {"partition": 0, "seq": 1, "verdict": "OPEN", "arguments": "seat 12"}.items()
    assert committed.items() >= {"partition": 0, "seq": 2, "verdict": "COMMIT", "payload": "seat 12 held"}.items()
