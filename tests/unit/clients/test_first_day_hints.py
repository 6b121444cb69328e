"""Mistakes with the clients that would otherwise be silent, or fail without a fix."""

import pytest
from structlog.testing import capture_logs

from epochfence import clients
from epochfence.clients import confluent, misuse
from epochfence.errors import UsageError
from epochfence.settings import load_settings
from epochfence.testing import MemoryCluster, run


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
        (lambda _: clients.FileJournal("no-such-directory/a"), UsageError, "create it first"),
        (lambda _: confluent.EventSerializer("a")({"type": "result", "call_id": "a"}), Exception, "epoch"),
    ],
)
def test_the_error_names_the_fix(mistake, error_class, fix):
    async def main():
        async with MemoryCluster().connect() as connection:
            await mistake(connection)

    with pytest.raises(error_class, match=fix):
        run(main())


def test_a_config_as_the_group_id_warns():
    settings = load_settings(bootstrap_servers="unused:1")
    assert_warns(lambda: confluent.consumer_config("view", settings), "")
    assert_warns(lambda: confluent.consumer_config({"group.id": "view"}, settings), 'consumer_config("GROUP_ID")')
