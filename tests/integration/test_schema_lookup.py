"""The schemas of other writers, after somebody has truncated the topic or made it anew."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.settings import load_settings
from epochfence.wire.fingerprint import schema_key
from tests.support.servers.cluster import Cluster
from tests.support.servers.corner import Corner
from tests.support.servers.topic_changes import create_topic

pytestmark = pytest.mark.integration


@pytest.fixture
def corner(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Corner]:
    with Corner(cluster, prefix, tmp_path, partitions=1) as corner:
        yield corner.apply()


def schema(name: str) -> str:
    return json.dumps({"type": "record", "name": name, "fields": []})


def truncated(corner: Corner) -> None:
    corner.send_raw("schemas", [(b"nothing", None)] * 10)
    corner.alter("schemas", "cleanup.policy", "delete")  # a compacted topic refuses it
    corner.delete_records("schemas", 0, corner.end("schemas", 0))
    write(corner, "Later")


def made_anew_and_shorter(corner: Corner) -> None:
    made_anew(corner)
    write(corner, "Later")


def made_anew_and_longer(corner: Corner) -> None:
    before = corner.end("schemas", 0)
    made_anew(corner)
    write(corner, "Later")
    corner.send_raw("schemas", [(b"nothing", None)] * before)


def made_anew(corner: Corner) -> None:
    corner.delete("schemas")
    topic = corner.prefix + "schemas"
    create_topic(corner.admin, topic)


def write(corner: Corner, name: str) -> None:
    corner.send_raw("schemas", [(schema_key(schema(name)).encode(), schema(name).encode())])


@pytest.mark.parametrize("change", [truncated, made_anew_and_shorter, made_anew_and_longer])
def test_a_schema_is_found_whatever_became_of_the_topic(corner: Corner, change: Callable[[Corner], None]) -> None:
    lookup = TopicSchemaLookup(load_settings(topic_prefix=corner.prefix), corner.bootstrap, corner.admin)
    write(corner, "Earlier")
    earlier, later = (bytes.fromhex(schema_key(schema(name))) for name in ("Earlier", "Later"))
    assert lookup.by_fingerprint(earlier) == schema("Earlier")
    assert lookup.by_fingerprint(later) is None
    change(corner)
    lookup.records_arrived()
    assert lookup.by_fingerprint(later) == schema("Later")
    assert lookup.by_fingerprint(earlier) == schema("Earlier")
