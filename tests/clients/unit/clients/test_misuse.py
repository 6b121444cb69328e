"""Common mistakes with the clients: each message names the fix."""

from contextlib import AbstractContextManager

import pytest

from epochfence.clients import Compensator, MemoryJournal, Planner, ToolGateway, blocking, confluent, connect
from epochfence.clients.reading.decision_filter import DecisionFilter
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from epochfence.testing.virtual_time import run

CONFIG = {"sasl.password": "secret"}


def play(action):
    async def main():
        async with MemoryCluster().connect() as connection:
            await action(connection)

    run(main())


def gateway(connection, tools, **options):
    return ToolGateway(connection, tools, journal=MemoryJournal(), **options)


@pytest.mark.parametrize(
    ("mistake", "error_class", "fix"),
    [
        (lambda _: connect(CONFIG).__aenter__(), AttributeError, "load_settings"),
        (lambda _: Planner(connect()), AttributeError, "async with connect"),
        (blocking.Planner, AttributeError, "with blocking.connect"),
        (lambda log: Planner(log).complete("order-1", ""), AttributeError, "pass a Permit"),
        (lambda log: gateway(log, [repr]), AttributeError, "dict of functions"),
        (lambda log: gateway(log, {"ship": repr}, idempotent="ship"), UsageError, "list of tool names"),
        (lambda log: gateway(log, {"ship": repr}, idempotent=True), UsageError, "list of tool names"),
        (lambda log: ToolGateway(log, {}, journal="a.db").run(), AttributeError, "FileJournal"),
        (lambda log: Compensator(log, {}, journal="a.db").run(), AttributeError, "FileJournal"),
        (lambda _: confluent.producer_config(CONFIG), AttributeError, "load_settings"),
        (lambda _: confluent.SealedConsumer("group"), UsageError, "consumer_config"),
        (lambda _: confluent.consumer_config(CONFIG), UsageError, "GROUP_ID"),
        (lambda log: gateway(log, {"ship": lambda order, seat: 1}), UsageError, "one argument"),
        (lambda log: Compensator(log, lambda: 1, journal=MemoryJournal()), UsageError, "one argument"),
        (lambda log: gateway(log, {repr: repr}), UsageError, "matches no tool"),
        (lambda log: gateway(log, {}, unknown_tools="raise"), UsageError, '"leave" or "fail"'),
        (lambda _: DecisionFilter(verdicts={"COMMITTED"}), UsageError, "matches nothing"),
        (lambda _: confluent.EventSerializer()({}, "results"), AttributeError, "SerializationContext"),
        (lambda _: confluent.RecordDeserializer()(object()), AttributeError, "message.value"),
    ],
)
def test_the_error_names_the_fix(mistake, error_class, fix):
    with pytest.raises(error_class, match=fix) as raised:
        play(mistake)
    assert "secret" not in str(raised.value)


def test_a_function_may_have_further_parameters_with_defaults():
    async def create(connection):
        gateway(connection, {"a": lambda run: 1, "b": lambda *args: 1, "c": lambda run, seat=1: 1})

    play(create)


@pytest.mark.parametrize("client_class", [Planner, ToolGateway, Compensator, type(connect())])
def test_a_dependency_injector_sees_no_synchronous_context_manager(client_class):
    assert not hasattr(client_class, "__enter__")
    assert not issubclass(client_class, AbstractContextManager)
