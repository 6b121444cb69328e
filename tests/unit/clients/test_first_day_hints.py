"""Mistakes with the clients that would otherwise be silent, or fail without a fix."""

import pickle
from unittest.mock import Mock

import pytest
from confluent_kafka import SerializingProducer, TopicPartition
from structlog.testing import capture_logs

from epochfence import clients
from epochfence.clients import confluent, misuse, routing_hints
from epochfence.clients.tool_errors.api_hints import suggest_fix
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run
from epochfence.wire.routing import partition_for_key

PARTITION = partition_for_key(b"a", 4)


def assert_warns(action, fix):
    misuse.warn_of_argument.cache_clear()
    with capture_logs() as lines:
        action()
    assert [fix in line["what_to_do"] for line in lines] == ([True] if fix else [])


@pytest.mark.parametrize(
    ("prefix", "key", "partition", "fix"),
    [
        ("shop.", "a", PARTITION, ""),
        ("shop.", b"a", -1, ""),
        ("shop.", None, -1, "key=call_id"),
        ("shop.", "b", PARTITION, "key=call_id"),
        ("shop.", "a", PARTITION + 1, "Partitioner"),
        ("epochfence.", "a", PARTITION, "Produce to shop.tool-calls"),
    ],
)
def test_the_sender_hears_of_a_misrouted_event(monkeypatch, prefix, key, partition, fix):
    monkeypatch.setattr(routing_hints, "partition_counts", {"shop.": {4}})
    producer = SerializingProducer({"value.serializer": confluent.EventSerializer("shop"), "log_level": 0})
    call = {"call_id": "a", "tool": "ship", "timeout_ms": 30_000}
    assert_warns(lambda: producer.produce(f"{prefix}tool-calls", key, call, partition), fix)
    assert len(producer) >= 1


@pytest.mark.parametrize(("offset", "commits", "fix"), [(9, False, "auto.commit"), (5, False, ""), (9, True, "")])
def test_auto_commit_is_noticed(monkeypatch, offset, commits, fix):
    monkeypatch.setattr(confluent, "_AUTO_COMMIT_CHECK_S", 0)
    consumer = Mock(poll=lambda _: None, position=list, committed=lambda *_: [TopicPartition("t", 0, offset)])
    sealed = confluent.SealedConsumer(consumer)
    sealed._first_polled_offsets[0] = 5
    if commits:
        sealed.commit()
    assert_warns(sealed.poll, fix)


@pytest.mark.parametrize(("verdicts", "fix"), [({"commit"}, "COMMIT"), ({"COMMIT"}, "")])
def test_a_filter_that_matches_nothing_warns(verdicts, fix):
    assert_warns(lambda: clients.DecisionFilter(verdicts=verdicts), fix)


@pytest.mark.parametrize(
    ("mistake", "error_class", "fix"),
    [
        (lambda log: clients.ToolGateway(log, {}), TypeError, "journal=FileJournal"),
        (lambda log: clients.Planner(log).call("ship", timeout=5), TypeError, "mean 'timeout_ms'"),
        (lambda log: clients.Planner(log).settled("a"), TypeError, "call_id, within_ms"),
        (lambda _: clients.connect(topic_prefix="a."), TypeError, "load_settings"),
        (lambda _: clients.SqlJournal("postgresql://"), AttributeError, "create_engine"),
        (lambda _: clients.FileJournal("no-such-directory/a"), UsageError, "create it first"),
        (lambda _: confluent.Partitioner("order-7"), AttributeError, "partition_of"),
        (lambda _: confluent.SealedConsumer(Mock()).close(), AttributeError, "on the Consumer"),
        (lambda _: confluent.EventSerializer("a")({"type": "result", "call_id": "a"}), Exception, "epoch"),
        (lambda _: pickle.loads(pickle.dumps(clients.Unknown("a", ""))).payload, AttributeError, "isinstance"),
    ],
)
def test_the_error_names_the_fix(mistake, error_class, fix):
    async def main():
        async with MemoryCluster().connect() as connection:
            await mistake(connection)

    with pytest.raises(error_class, match=fix):
        run(main())


@pytest.mark.parametrize(
    "tool", [lambda run: run.arguments["a"], lambda run: run.arguments.get("a"), lambda run: "a" + run.arguments]
)
def test_a_tool_hears_that_its_arguments_are_bytes(tool):
    with pytest.raises((TypeError, AttributeError)) as raised:
        tool(type("ToolRun", (), {"arguments": b"{}"})())
    assert "json.loads(run.arguments)" in suggest_fix(raised.value)
