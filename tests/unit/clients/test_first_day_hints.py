"""Mistakes with the clients that would otherwise be silent, or fail without a fix."""

import pickle
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from epochfence import clients
from epochfence.clients import confluent, misuse
from epochfence.clients.tool_errors.api_hints import suggest_fix
from epochfence.errors import UsageError
from epochfence.settings import load_settings
from epochfence.testing import MemoryCluster, run
from epochfence.testing.real_cluster import RealCluster


def assert_warns(action, fix):
    misuse.warn_of_argument.cache_clear()
    with capture_logs() as lines:
        action()
    assert [fix in line["what_to_do"] for line in lines] == ([True] if fix else [])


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
        (lambda _: confluent.SealedConsumer(Mock()).subscribe([]), AttributeError, "subscribes by itself"),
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


def test_a_config_as_the_group_id_warns():
    settings = load_settings(bootstrap_servers="unused:1")
    assert_warns(lambda: confluent.consumer_config("view", settings), "")
    assert_warns(lambda: confluent.consumer_config({"group.id": "view"}, settings), 'consumer_config("GROUP_ID")')


def test_a_cluster_in_place_of_settings_is_explained():
    with pytest.raises(UsageError, match=r"its \.settings"):
        misuse.require_settings(RealCluster("unused:1", "a.", load_settings(), Mock()))
    with pytest.raises(UsageError, match=r"cluster\.connect\(\)"):
        misuse.require_settings(MemoryCluster())
