"""The fold against the committed vectors, every field of every decision and record. The mutation score uses it too."""

from __future__ import annotations

import json
from typing import Any

import pytest

from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Input
from epochfence.protocol.partition import Partition
from epochfence.simulation.jsonl_fold import LineFold
from epochfence.wire.codec import EventDecoder, NoLookup, fallback_call_id
from epochfence.wire.jsonl import encode_decision_line, to_json
from epochfence.wire.routing import is_in_partition
from tests.vectors import FOLDER

STORIES = [json.loads(line) for line in (FOLDER / "fold.jsonl").read_text("utf-8").splitlines()]
LOGS = [json.loads(path.read_text("utf-8")) for path in sorted((FOLDER / "logs").glob("*.json"))]


@pytest.mark.parametrize("story", STORIES, ids=[f"{story['name']}-{story['rules_version']}" for story in STORIES])
def test_a_story_is_decided_as_it_was(story: dict[str, Any]) -> None:
    fold = LineFold(Parameters(rules_version=story["rules_version"]))
    decided = [
        json.loads(encode_decision_line(fold.decide(line.encode()), include_timestamp=False)) for line in story["lines"]
    ]
    assert decided == story["decisions"]


@pytest.mark.parametrize("log", LOGS, ids=[log["name"] for log in LOGS])
def test_a_log_is_decided_as_it_was(log: dict[str, Any]) -> None:
    partition = Partition(Parameters(**log["parameters"]))
    for transaction in log["transactions"]:
        for record in transaction["records"]:
            told = {name: item for name, item in record["decision"].items() if name != "type"}
            told |= {"decided_at_ms": 0, "checkpoint": None}
            partition.rules_version = told["rules_version"]
            decided = to_json(_decided(partition, log, record))
            if told["rules_version"] == 1:
                decided["tool"] = None  # the form in which it is written has none
            assert decided == told
        ended = partition.end_transaction(transaction["now_ms"])
        assert partition.stream_time_ms == transaction["checkpoint"]["stream_time_ms"]
        partition.commit()
        table = {bytes.fromhex(entry["key"]).decode(): entry["record"] for entry in transaction["table"]}
        kept = {call_id: to_json(record) for call_id, record in ended.changed.items()}
        assert kept | dict.fromkeys(ended.expired) == table


def _decided(partition: Partition, log: dict[str, Any], record: dict[str, Any]) -> object:
    came = record["input"]
    if came is None:
        at = record["decision"]["input"]
        return partition.decide_repair(Input(**at))
    key = None if came["key"] is None else bytes.fromhex(came["key"])
    value = None if came["value"] is None else bytes.fromhex(came["value"])
    event = EventDecoder(came["topic"].removeprefix("epochfence."), NoLookup())(key, value)
    named = fallback_call_id(key, value) if event is None else event.call_id
    event_id = "" if event is None else event.event_id
    at = Input(came["topic"], log["partition"], came["offset"], came["timestamp_ms"], event_id)
    return partition.decide(event, key, named, is_in_partition(log["partition"], key, log["partition_count"]), at)
