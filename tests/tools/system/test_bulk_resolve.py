"""`epochfence resolve` for many calls, on a log in a file: its dry run, and the command that the dry run prints."""

import asyncio
import json
import shlex
import signal
from contextlib import asynccontextmanager

import pytest
import typer

from epochfence.audit.time_ranges import ALL_TIME
from epochfence.cli import _resolve_many
from epochfence.clients import Planner, Terms, connect
from epochfence.clients.operator import CallChangedError, Operator
from epochfence.clients.round_trip import new_id, submit_event
from epochfence.operations.call_selection import CallFilter
from epochfence.operations.resolving import ResolveAction
from epochfence.protocol.events import Compensation
from epochfence.protocol.vocabulary import Outcome
from epochfence.wire.event_ids import ReasonCode
from tests.support.contract.planner import LONG_MS
from tests.support.logs.builders import result
from tests.support.logs.file_log import address, end_processors, run
from tests.support.processes.verbs import run_verb, start_verb

pytestmark = pytest.mark.rotating(files="programs on a file")


class Shop:
    """Stages calls of `charge`, and answers their undos by hand."""

    def __init__(self, connection, planner, log):
        self.operator = Operator(connection, "ann")
        self._connection = connection
        self._planner = planner
        self._log = log
        self._permits = {}

    async def give_up(self, call_id, max_epochs=2, tool="charge"):
        terms = Terms(max_epochs=max_epochs)
        self._permits[call_id] = await self._planner.open(tool, call_id=call_id, timeout_ms=LONG_MS, terms=terms)
        await self._planner.timeout(self._permits[call_id])

    async def answer_undo(self, call_id, error=None, reason=None):
        outcome, why = (Outcome.OK, "") if error is None else (Outcome.UNKNOWN, reason or f"error: {error}")
        token = 2, self._permits[call_id].incarnation
        event = Compensation(new_id(why), call_id, *token, new_id(), outcome, None, "shop", self._connection.now_ms())
        with self._connection.watch(call_id) as watch:
            await submit_event(self._connection, watch, event, LONG_MS)

    async def escalate(self, call_id, error="OSError", tool="charge"):
        await self.give_up(call_id, tool=tool)
        await self.answer_undo(call_id, error)

    async def succeed_late(self, call_id):
        await self._planner.complete(self._permits[call_id], b"charged")

    async def raise_late(self, call_id):
        names = {"call_id": call_id, "incarnation": self._permits[call_id].incarnation, "event_id": new_id()}
        with self._connection.watch(call_id) as watch:
            await submit_event(self._connection, watch, result(1, Outcome.UNKNOWN, **names), LONG_MS)

    def run(self, *words, code=0):
        done = run_verb(*words, "--log", self._log)
        assert done.returncode == code, done.stderr
        return done.stdout.decode(), done.stderr.decode()

    def find(self, outcome):
        lines = self.run("audit", "find", "--outcome", outcome, "--json")[0].splitlines()
        return {json.loads(line)["call_id"] for line in lines}


@pytest.fixture
def open_shop(tmp_path):
    @asynccontextmanager
    async def opened():
        async with connect(address(tmp_path)) as connection, Planner(connection) as planner:
            yield Shop(connection, planner, address(tmp_path))

    yield opened
    end_processors(tmp_path / "agent.epochfence")


def test_only_escalated_calls_are_listed_and_closed(open_shop):
    async def scenario():
        async with open_shop() as shop:
            await shop.escalate("escalated")
            # In the table, the last try of a clean-up looks the same before and after it fails.
            for call_id, max_epochs in (("late", 8), ("last try", 3)):
                await shop.give_up(call_id, max_epochs)
                await shop.answer_undo(call_id)
                await shop.succeed_late(call_id)

            listed, remarks = shop.run("resolve", "--tool", "charge", "--no-effect", "--json")
            assert {json.loads(line)["call_id"] for line in listed.splitlines()} == shop.find("needs-a-person")
            assert "left out, because the undo is still under way: 2" in remarks

            assert "1 of 1 call undone" in shop.run("resolve", "--tool", "charge", "--no-effect", "--apply")[1]
            assert shop.find("being-undone") == {"late", "last try"}

    run(scenario)


def test_the_printed_command_touches_only_the_reviewed_calls(open_shop):
    async def scenario():
        async with open_shop() as shop:
            for call_id in ("unchanged", "retried", "answers late", "closed by ann"):
                await shop.escalate(call_id)
            await shop.escalate("gets the cause", "KeyError")
            choice = "--since", "1h", "--cause", "undo-failed-OSError"
            command = shlex.split(shop.run("resolve", *choice, "--keep", "--note", "it's fine")[0].splitlines()[-1])

            await shop.escalate("new")
            await shop.answer_undo("retried", "OSError")
            await shop.answer_undo("gets the cause", "OSError")
            await shop.succeed_late("answers late")
            async for _ in shop.operator.no_effect("closed by ann", "refunded"):
                pass

            assert "--reviewed does not match" in shop.run(*command[1:], "--tool", "charge", code=2)[1]
            applied = run_verb(*command[1:])
            assert applied.returncode == 0, applied.stderr
            assert b"escalated or changed after the review: 3" in applied.stderr
            assert b"closed or changed since: 2" in applied.stderr
            assert shop.find("kept") == {"unchanged", "retried"}
            assert "recorded as undone by ann: refunded" in shop.run("resolve", "closed by ann", "--keep", code=1)[1]

    run(scenario)


@pytest.mark.parametrize("cause", [None, "undo-failed-OSError"])
def test_a_token_covers_no_call_that_the_dry_run_missed_during_an_outage(open_shop, tmp_path, monkeypatch, cause):
    async def scenario():
        async with open_shop() as shop:
            early = {f"early {number}" for number in range(8)}
            for call_id in early:
                await shop.escalate(call_id)
            read_table = shop.operator.standing

            async def read_table_during_outage(**options):
                records = await read_table(**options)
                for number in range(4):
                    await shop.escalate(f"late {number}")
                for call_id in early:
                    await shop.answer_undo(call_id, "OSError")
                await shop.answer_undo("early 0", "KeyError")
                return records

            request = _resolve_many.ResolveRequest(ResolveAction.NO_EFFECT, "", False, address(tmp_path), None, None)
            call_filter = CallFilter("charge", ALL_TIME, cause)
            monkeypatch.setattr(shop.operator, "standing", read_table_during_outage)
            with typer.Context(typer.core.TyperCommand("resolve")):
                selection = await _resolve_many._fetch_selection(shop.operator, request, call_filter, None)
            await shop.answer_undo("early 0", "OSError")

            options = ["--cause", cause] if cause else []
            shop.run("resolve", "--tool", "charge", *options, "--reviewed", selection.token, "--keep", "--apply")
            assert shop.find("kept") == {call.record.call_id for call in selection.calls} == early

    run(scenario)


def test_a_file_selects_calls_by_their_ids_and_uuids(open_shop, tmp_path):
    async def scenario():
        async with open_shop() as shop:
            for call_id, error in (
                ("by id", "OSError\nfull"),
                ("by uuid", "OSError\nfull"),
                ("other", "OSError\ndown"),
            ):
                await shop.escalate(call_id, error)
            uuid = json.loads(shop.run("audit", "find", "by uuid", "--json")[0])["uuid"]
            ids = tmp_path / "delivered.txt"
            ids.write_text(f"by id \r\n\r\n{uuid.upper()}\r\n{uuid}\r\ntypo\r\n", encoding="utf-16")

            assert "2 with --tool charge --cause undo-failed-OSError." in shop.run("resolve", "--tool", "charge")[0]
            listed, remarks = shop.run("resolve", "--ids", str(ids), "--keep", code=1)
            assert "lines of --ids that name no call: 1 ('typo')" in remarks
            assert run_verb(*shlex.split(listed.splitlines()[-1])[1:]).returncode == 1
            assert shop.find("kept") == {"by id", "by uuid"}

    run(scenario)


def test_a_late_success_after_the_listing_is_not_closed_unseen(open_shop):
    async def scenario():
        async with open_shop() as shop:
            await shop.escalate("order")
            (record,) = await shop.operator.standing()
            await shop.succeed_late("order")

            with pytest.raises(CallChangedError):
                await anext(shop.operator.no_effect("order", reviewed=record))
            assert [call.call_id for call in await shop.operator.standing()] == ["order"]

    run(scenario)


def test_each_id_that_selects_nothing_is_accounted_for(open_shop, tmp_path):
    async def scenario():
        async with open_shop() as shop:
            await shop.escalate("order")
            for call_id in ("closed", "pending", "unrelated"):
                await shop.give_up(call_id, 8)
                await shop.answer_undo(call_id)
            for call_id in ("pending", "unrelated"):
                await shop.succeed_late(call_id)
            ids = tmp_path / "ids.csv"

            ids.write_text("order,refunded\n")
            listed, remarks = shop.run("resolve", "--ids", str(ids), "--no-effect", code=1)
            assert listed == "no call is selected\n"
            assert "name no call: 1 ('order,refunded')" in remarks

            ids.write_text('"order"\nclosed\npending\n')
            listed, remarks = shop.run("resolve", "--ids", str(ids), "--no-effect", "--apply")
            assert listed.startswith("order: recorded as undone by operator ")
            assert "still under way: 1." in remarks
            assert "not escalated or excluded by another option: 1 ('closed')" in remarks

    run(scenario)


def test_a_uuid_names_one_call(open_shop):
    async def scenario():
        async with open_shop() as shop:
            await shop.escalate("order")
            uuid = json.loads(shop.run("audit", "find", "order", "--json")[0])["uuid"]

            assert "the call is kept" in shop.run("resolve", uuid.upper(), "--keep")[0]
            assert "call 'order' has nothing to resolve" in shop.run("resolve", uuid, "--no-effect", code=1)[1]

    run(scenario)


def test_the_dry_run_tells_a_success_from_an_error(open_shop):
    async def scenario():
        async with open_shop() as shop:
            for call_id in ("succeeds", "raises", "silent"):
                await shop.escalate(call_id)
            await shop.succeed_late("succeeds")
            await shop.raise_late("raises")

            listed = shop.run("resolve", "--tool", "charge", "--no-effect")[0]
            assert "the tool has reported a success for 1 of them" in listed
            assert "the tool never said whether it had an effect for 2 of them" in listed

    run(scenario)


def test_ctrl_c_says_what_is_known_and_how_to_go_on(open_shop, tmp_path):
    async def scenario():
        async with open_shop() as shop:
            await shop.escalate("order")
            with start_verb("resolve", "--tool", "charge", "--apply", "--log", address(tmp_path)) as resolving:
                while await shop.operator.standing():  # until the undo is dispatched, which nobody answers
                    await asyncio.sleep(0.01)
                resolving.send_signal(signal.SIGINT)
                *_, summary, command = resolving.communicate(timeout=60)[1].decode().splitlines()

            assert resolving.returncode == 130
            assert "interrupted: at least 0 of 1 call undone" in summary
            assert b"closed or changed since: 1" in run_verb(*shlex.split(command)[2:]).stdout

    run(scenario)


def test_calls_without_an_undo_are_not_counted_as_waiting_for_an_agent(open_shop):
    async def scenario():
        async with open_shop() as shop:
            await shop.escalate("order")
            for call_id in ("receipt", "reminder"):
                await shop.give_up(call_id, tool="mail")
                await shop.answer_undo(call_id, "no undo", ReasonCode.NO_UNDO)

            remarks = shop.run("resolve", "--since", "1h", "--apply", code=1)[1]
            assert "0 of 3 calls undone" in remarks
            assert "there is no undo for mail" in remarks
            assert "1 is not undone yet: check that its agent" in remarks

    run(scenario)


def test_the_dry_run_prints_no_command_for_an_ambiguous_tool(open_shop):
    async def scenario():
        async with open_shop() as shop:
            await shop.escalate("order", tool="shop/charge")
            await shop.escalate("room", tool="hotel/charge")
            assert "name one of them" in shop.run("resolve", "--tool", "charge", "--keep", "--apply", code=2)[1]

            listed = shop.run("resolve", "--tool", "charge", "--keep")[0]
            assert "--reviewed" not in listed
            assert "--tool 'charge' matches hotel/charge, shop/charge" in listed

            listed = shop.run("resolve", "--tool", "shop/charge", "--keep")[0]
            assert run_verb(*shlex.split(listed.splitlines()[-1])[1:]).returncode == 0
            assert shop.find("kept") == {"order"}

    run(scenario)
