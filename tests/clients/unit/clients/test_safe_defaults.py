"""A client that states no option leaves no effect behind that its caller does not know of."""

import json
import logging
import socket
import time
from contextlib import asynccontextmanager, closing

import pytest
from confluent_kafka import Consumer

from epochfence.clients import Committed, Compensated, Compensator, Escalated, MemoryJournal, Planner, ToolGateway
from epochfence.clients.confluent import SealedConsumer
from epochfence.errors import UsageError
from epochfence.log.kafka import group_exit
from epochfence.wire.jsonl import parse_event_line
from tests.support.logs.shop import scene

WAIT_MS = 3_600_000
ERRORS = [{"status": 503, "error": "Service Unavailable"}, {"detail": "locked"}, "Error: try later", False]
RECORD_WITH_AN_ERROR = {"job": 7, "error": "line 3 was skipped"}


@asynccontextmanager
async def clients(shop, undos):
    async with (
        shop.cluster.connect() as connection,
        Compensator(connection, undos, journal=MemoryJournal()),
        Planner(connection) as planner,
    ):
        yield connection, planner


@scene
async def test_a_sent_call_without_orphans_loses_the_effect_that_lands_during_its_undo(shop):
    seats = set()

    async def send(**fields):
        line = json.dumps({"call_id": "7", **fields}).encode()
        await connection.append(parse_event_line(line, 0, now_ms=connection.now_ms()).event)

    async def release(run):
        seats.clear()
        if run.attempt == 1 and run.evidence is None:
            seats.add(12)
            await send(type="result", epoch=1, incarnation=run.token.incarnation, outcome="SUCCESS", payload="booked")

    async with clients(shop, {"book": release}) as (connection, planner):
        await send(type="tool_call", tool="book", timeout_ms=60_000)
        await send(type="timeout", epoch=1)
        outcome = await planner.settled("7", WAIT_MS)
    assert (type(outcome), seats) == (Compensated, set())


async def book_once(shop, runner, answer, **options):
    """Run a tool that writes and returns `answer`. Return the call's outcome, and what the backend holds."""
    rows = set()

    async def book(run):
        rows.add(run.uuid)
        return answer

    async def release(run):
        rows.discard(run.uuid)

    async with clients(shop, {"book": release}) as (connection, planner):
        if runner == "planner":
            await planner.run(book, call_id="7", **options)
        else:
            async with ToolGateway(connection, {"book": book, "other": book}, journal=MemoryJournal(), **options):
                await planner.call("book", call_id="7")
        return type(await planner.settled("7", WAIT_MS)), len(rows)


@pytest.mark.parametrize("runner", ["planner", "gateway"])
@pytest.mark.parametrize("error", ERRORS)
@scene
async def test_a_tool_that_returns_an_error_is_undone(shop, runner, error):
    assert await book_once(shop, runner, error) == (Compensated, 0)


@pytest.mark.parametrize(
    ("runner", "failed", "expected"),
    [
        ("planner", None, (Committed, 1)),
        ("planner", lambda result: "job" not in result, (Committed, 1)),
        ("gateway", None, (Committed, 1)),
        ("gateway", {"book": None}, (Committed, 1)),
        ("gateway", {"other": None}, (Compensated, 0)),
    ],
)
@scene
async def test_failed_says_that_a_result_with_an_error_field_is_good(shop, runner, failed, expected):
    assert await book_once(shop, runner, RECORD_WITH_AN_ERROR, failed=failed) == expected


@scene
async def test_a_planner_refuses_a_failed_that_is_no_predicate(shop):
    with pytest.raises(UsageError, match="failed=lambda"):
        await book_once(shop, "planner", "booked", failed="Error")


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ({"status": 409, "error": "the charge is locked"}, Escalated),
        ({"detail": "locked"}, Escalated),
        ("Error: 502 Bad Gateway", Escalated),
        ({"status": 404, "error": "no such charge"}, Compensated),
        (False, Compensated),
        ({"refund": 7}, Compensated),
    ],
)
@scene
async def test_an_undo_that_returns_an_error_is_not_done_unless_it_found_nothing(shop, answer, expected):
    async def charge(run):
        raise ConnectionError

    async def refund(run):
        return answer

    async with clients(shop, {"charge": refund}) as (_, planner):
        await planner.run(charge, call_id="7")
        assert type(await planner.settled("7", WAIT_MS)) is expected


def test_a_sealed_consumer_refuses_a_consumer_which_may_commit_by_itself():
    with closing(Consumer({"group.id": "orders"})) as consumer, pytest.raises(UsageError, match="consumer_config"):
        SealedConsumer(consumer)


@pytest.mark.parametrize("option", ["stats_cb", "logger"])
def test_a_sealed_consumer_closes_although_its_reports_come_faster_than_they_are_handled(option, monkeypatch):
    def report(*_):
        reports.append(option)
        assert len(reports) < 50, "the close does not end"
        time.sleep(0.05)

    reports, logger = [], logging.Logger("slow")
    logger.addFilter(report)
    monkeypatch.setattr(group_exit, "_LEAVE_TIMEOUT_S", 0.2)
    slow = {"stats_cb": {"stats_cb": report, "statistics.interval.ms": 1}, "logger": {"logger": logger, "debug": "all"}}
    with socket.socket() as no_broker:
        no_broker.bind(("127.0.0.1", 0))
        config = {"group.id": "orders", "bootstrap.servers": f"127.0.0.1:{no_broker.getsockname()[1]}"}
        decisions = SealedConsumer(config | slow[option])
        time.sleep(0.05)  # reports queue up
        decisions.close()
    assert len(reports) <= 5
