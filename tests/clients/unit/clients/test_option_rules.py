"""An option that would be misread in silence is refused with its own example."""

import inspect
from datetime import date, timedelta
from functools import partial

import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import OperationalError
from structlog.testing import capture_logs

from epochfence import clients
from epochfence.clients import confluent, option_rules
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run

CALL = {"type": "tool_call", "call_id": "a", "tool": "ship", "timeout_ms": 5_000}


@pytest.fixture
def logs():
    with capture_logs() as entries:
        yield entries


def run_connected(scenario):
    async def main():
        async with MemoryCluster().connect() as connection:
            await scenario(connection)

    run(main())


async def call(function, **options):
    result = function(**options)
    await (anext(result) if inspect.isasyncgen(result) else result)


ENTRY_POINTS = {
    "ToolGateway": lambda c: partial(clients.ToolGateway, c, {}, journal=clients.MemoryJournal()),
    "Compensator": lambda c: partial(clients.Compensator, c, {}, journal=clients.MemoryJournal()),
    "DecisionFilter": lambda c: clients.DecisionFilter,
    "read": lambda c: partial(clients.Decisions(c).read, follow=False),
    "standing": lambda c: Operator(c, "me").standing,
    "compensate_all_again": lambda c: partial(Operator(c, "me").compensate_all_again, call_ids=[]),
}


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_every_option_with_a_rule_is_refused_with_its_own_example(entry_point):
    async def scenario(connection):
        function = ENTRY_POINTS[entry_point](connection)
        names = inspect.signature(function).parameters.keys() & option_rules._RULES.keys()
        assert names
        for name in names:
            with pytest.raises(UsageError, match=f"invalid {name} of type timedelta.*as in {name}="):
                await call(function, **{name: timedelta(seconds=5)})

    run_connected(scenario)


@pytest.mark.parametrize(
    ("name", "correct", "wrong"),
    [
        ("call_ids", iter(["a"]), "a"),
        ("dispatched_tools", {"ship", None}, [print]),
        ("verdicts", {"COMMIT"}, iter(["COMMIT"])),  # an iterator would match only once
        ("retry_first_ms", 500, timedelta(seconds=1)),
        ("start", {0: 1}, {"0": 1}),
        ("on_attention", print, lambda: None),
        ("since_ms", 0, 1_700_000_000),
        ("asynchronous_standby", "accept", "warn"),
    ],
)
def test_only_the_wrong_value_is_refused(name, correct, wrong):
    option_rules.check_options(**{name: correct})
    with pytest.raises(UsageError, match=name):
        option_rules.check_options(**{name: wrong})


def test_a_date_is_refused_as_the_time_of_an_event():
    with pytest.raises(confluent.SerializationError, match="type date is not JSON serializable"):
        confluent.EventSerializer("s")(CALL | {"occurred_at_ms": date.max})


def test_a_compensator_keyed_by_the_undo_shows_its_keys(logs):
    async def scenario(connection):
        planner = clients.Planner(connection)
        async with clients.Compensator(connection, {"release": print}, journal=clients.MemoryJournal()):
            outcome = await planner.give_up(await planner.open("reserve"))
            await planner.settled(outcome.call_id, 1_000)

    run_connected(scenario)
    assert any("'release'" in entry.get("what_to_do", "") for entry in logs)


def test_a_guard_without_its_table_says_how_to_create_it(logs):
    with create_engine("sqlite://").begin() as connection, pytest.raises(OperationalError):
        clients.FenceGuard().check(connection, "a", clients.FenceToken(0, 1))
    assert "guard.create(engine)" in logs[0]["what_to_do"]
