"""Errors of the clients end with the next step."""

import re
from contextlib import nullcontext
from unittest.mock import Mock, patch

import pytest
from confluent_kafka import KafkaError, KafkaException
from sqlalchemy import create_engine

from epochfence import clients
from epochfence.clients import confluent, token
from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run


async def book(_):
    return "booked"


async def reuse_call_id(planner):
    for seat in (1, 2):
        await planner.run(book, seat, call_id="a")


async def use_closed_connection(_):
    async with MemoryCluster().connect() as connection:
        planner = clients.Planner(connection)
    await planner.run(book)


def poll_missing_topic(_):
    consumer = Mock()
    consumer.position.return_value = []
    consumer.poll().error.return_value = KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART)
    with patch.object(confluent, "Consumer", return_value=consumer):
        confluent.SealedConsumer({"group.id": "orders", "bootstrap.servers": "127.0.0.1:1"}).poll()


def run_with_planner(action):
    async def main():
        async with MemoryCluster().connect() as connection, clients.Planner(connection) as planner:
            await action(planner)

    run(main())


@pytest.mark.parametrize(
    ("mistake", "error_class", "fix"),
    [
        (lambda planner: planner.run("book"), UsageError, r"planner\.call\("),
        (lambda planner: planner.call(book), UsageError, r"planner\.run\("),
        (lambda planner: planner.settled(clients.Cancelled("a"), 1_000), UsageError, r"outcome\.call_id"),
        (lambda _: run(None), RuntimeError, "plain `def`"),
        (poll_missing_topic, KafkaException, "topic_prefix"),
    ],
)
def test_the_error_names_the_fix(mistake, error_class, fix):
    with pytest.raises(error_class, match=fix):
        run_with_planner(mistake)


@pytest.mark.parametrize(
    ("mistake", "error_class", "fix"),
    [
        (lambda _: token.from_mcp_meta(None), token.TokenMissingError, "to_mcp_meta"),
        (lambda _: token.from_headers({}), token.TokenMissingError, "to_headers"),
        (reuse_call_id, clients.CallConflictError, "new id"),
        (lambda planner: planner.resume("a"), clients.NoSuchCallError, "audit find"),
        (use_closed_connection, ConnectionClosedError, "inside the"),
    ],
)
def test_the_fix_stays_out_of_a_message_that_a_model_may_read(mistake, error_class, fix):
    with pytest.raises(error_class, match=fix) as raised:
        run_with_planner(mistake)
    assert fix not in str(raised.value)


async def serve(*, enter, call_run):
    async with MemoryCluster().connect() as connection:
        gateway = clients.ToolGateway(connection, {"book": book}, journal=clients.MemoryJournal())
        gateway.stop()
        if not enter:
            await gateway.run()
            return
        async with gateway:
            if call_run:
                await gateway.run()


@pytest.mark.parametrize(
    ("action", "fix"),
    [
        (lambda: clients.FenceGuard(create_engine("sqlite://")), "guard.create(engine)"),
        (lambda: clients.FenceGuard("tokens"), None),
        (lambda: run(serve(enter=True, call_run=True)), "already runs"),
        (lambda: run(serve(enter=True, call_run=False)), None),
        (lambda: run(serve(enter=False, call_run=True)), None),
    ],
)
def test_only_a_mistake_is_refused(action, fix):
    with pytest.raises(UsageError, match=re.escape(fix)) if fix else nullcontext():
        action()
