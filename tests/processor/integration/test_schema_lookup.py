"""The schemas of other writers, after somebody has truncated the topic or made it anew."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.settings import load_settings
from epochfence.wire.fingerprint import schema_key
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox
from tests.support.servers.topic_changes import create_topic

pytestmark = pytest.mark.integration


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        yield sandbox.apply()


def schema(name: str) -> str:
    return json.dumps({"type": "record", "name": name, "fields": []})


def truncated(sandbox: Sandbox) -> None:
    sandbox.send_raw("schemas", [(b"nothing", None)] * 10)
    sandbox.alter("schemas", "cleanup.policy", "delete")  # a compacted topic refuses it
    sandbox.delete_records("schemas", 0, sandbox.end("schemas", 0))
    write(sandbox, "Later")


def made_anew_and_shorter(sandbox: Sandbox) -> None:
    made_anew(sandbox)
    write(sandbox, "Later")


def made_anew_and_longer(sandbox: Sandbox) -> None:
    before = sandbox.end("schemas", 0)
    made_anew(sandbox)
    write(sandbox, "Later")
    sandbox.send_raw("schemas", [(b"nothing", None)] * before)


def made_anew(sandbox: Sandbox) -> None:
    sandbox.delete("schemas")
    topic = sandbox.prefix + "schemas"
    create_topic(sandbox.admin, topic)


def write(sandbox: Sandbox, name: str) -> None:
    sandbox.send_raw("schemas", [(schema_key(schema(name)).encode(), schema(name).encode())])


@pytest.mark.parametrize("change", [truncated, made_anew_and_shorter, made_anew_and_longer])
def test_a_schema_is_found_whatever_became_of_the_topic(sandbox: Sandbox, change: Callable[[Sandbox], None]) -> None:
    lookup = TopicSchemaLookup(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap, sandbox.admin)
    write(sandbox, "Earlier")
    earlier, later = (bytes.fromhex(schema_key(schema(name))) for name in ("Earlier", "Later"))
    assert lookup.by_fingerprint(earlier) == schema("Earlier")
    assert lookup.by_fingerprint(later) is None
    change(sandbox)
    lookup.records_arrived()
    assert lookup.by_fingerprint(later) == schema("Later")
    assert lookup.by_fingerprint(earlier) == schema("Earlier")
