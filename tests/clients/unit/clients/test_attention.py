"""A person is told about a call, learns why its undo failed, and may keep its effect."""

import asyncio
import logging
import random
from contextlib import asynccontextmanager

import pytest

from epochfence.clients import Compensated, Escalated, Kept, MemoryJournal, NotCompensated, Planner, Terms
from epochfence.clients.attention import fetch_summary, with_all_clear
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import Orphans
from epochfence.stories import State, state_of_record
from epochfence.testing import MemoryCluster, run
from epochfence.wire.event_ids import ReasonCode
from tests.support.contract.compensator import compensator
from tests.support.contract.planner import LONG_MS
from tests.support.waiting import eventually


@asynccontextmanager
async def shop(**options):
    cluster = MemoryCluster(**options)
    async with cluster.connect() as connection, Planner(connection, compensated_elsewhere=True) as planner:
        yield cluster, connection, planner
    assert cluster.prove().holds


async def refused(undo):
    raise PermissionError("503 from https://ada:pw@pay.test/refunds")


async def give_up(planner, call_id="7", tool="charge", **terms):
    terms = Terms(**{"max_epochs": 4, **terms})
    labels = {"conversation": "c1"}
    permit = await planner.open(tool, b"9 EUR", call_id=call_id, timeout_ms=LONG_MS, terms=terms, labels=labels)
    await planner.timeout(permit)
    return permit


def test_the_function_gets_tool_conversation_cause_and_command_once(caplog):
    told = []

    async def tell(story):
        told.append(story)

    async def scene():
        async with shop() as (_, connection, planner), compensator(connection, "charge", refused, on_attention=tell):
            permit = await give_up(planner)
            await give_up(planner, "8", "of another agent")
            await eventually(lambda: told)
            await planner.complete(permit, b"late")
            await asyncio.sleep(600)

    run(scene())
    (story,) = told
    assert (story.tool, story.conversation, story.command) == ("charge", "c1", "epochfence resolve 7")
    assert "failed 3 times: PermissionError: 503 from https://***@pay.test/refunds" in story.cause
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert ["keeps failing" in errors[0], "needs a person" in errors[1], len(errors)] == [True, True, 2]
    assert "pay.test" not in caplog.text


def test_a_tool_without_an_undo_is_not_logged_as_a_failing_undo(caplog):
    async def has_none(run):
        raise NotCompensated(ReasonCode.NO_UNDO.value)

    async def scene():
        async with shop() as (cluster, connection, planner), compensator(connection, "charge", has_none):
            await give_up(planner, max_epochs=8)
            await eventually(lambda: cluster.records()[0].live_epoch > 4)

    run(scene())
    assert "keeps failing" not in caplog.text


def test_an_undo_that_keeps_failing_is_logged_once_although_a_late_answer_has_replaced_its_third_try(caplog):
    async def scene():
        async with (
            shop() as (cluster, connection, planner),
            compensator(connection, "charge", refused, retry_first_ms=500),
        ):
            permit = await give_up(planner, max_epochs=8, orphans=Orphans.COMPENSATE)
            await eventually(lambda: cluster.records()[0].live_epoch == 4)
            await planner.complete(permit, b"late")
            await asyncio.sleep(600)

    run(scene())
    assert caplog.text.count("an undo keeps failing") == 1


def test_an_open_call_is_told_at_every_start():
    tries, told, journal = [], [], MemoryJournal()

    async def away(story):
        tries.append(story.call_id)
        raise ConnectionError

    async def tell(story):
        told.append(story.call_id)

    async def scene():
        async with shop() as (_, connection, planner):
            async with compensator(connection, "charge", refused, journal=journal, on_attention=away):
                await give_up(planner, "7")
                await give_up(planner, "8")
                await eventually(lambda: tries.count("7") >= 3 and tries.count("8") >= 3)
            async for _ in Operator(connection, "ada").no_effect("8"):
                pass
            for _ in range(2):
                async with compensator(connection, "charge", refused, journal=journal, on_attention=tell):
                    await asyncio.sleep(5)

    run(scene())
    assert told == ["7", "7"]


def test_a_tool_that_is_registered_later_gets_the_alerts_of_its_open_calls_once():
    pager = Pager()

    async def scene():
        async with shop() as (_, connection, planner):
            async with compensator(connection, "mail", refused):
                await give_up(planner, tool="mail")
            async with pager.on(connection) as running:
                for _ in range(2):
                    await asyncio.sleep(60)
                    running.register("mail", refused)

    run(scene())
    assert pager.got == [("alarm", "7")]


def test_a_call_that_escalates_while_the_compensator_closes_is_told():
    told = []

    async def tell(story):
        await asyncio.sleep(1)
        told.append(story.call_id)

    async def scene():
        async with shop() as (_, connection, planner), compensator(connection, "charge", refused, on_attention=tell):
            await give_up(planner)

    run(scene())
    assert told == ["7"]


@pytest.mark.parametrize(("messages", "errors"), [(True, ("OSError: a/b reset", "locked")), (False, ("OSError", None))])
def test_the_errors_of_a_tool_and_of_its_undo_are_on_record_unless_switched_off(messages, errors):
    evidence = []

    async def tool(_):
        raise OSError("a/b\nreset")

    async def undo(given):
        evidence.append(given.evidence)
        raise NotCompensated("locked")

    async def scene():
        async with shop() as (cluster, connection, planner), compensator(connection, "tool", undo):
            connection.error_messages = messages
            outcome = await planner.run(tool, call_id="7", terms=Terms(max_epochs=2))
            assert outcome.reason == "error: OSError"  # a model may read this
            await planner.settled("7", LONG_MS)
            story = await fetch_summary(connection, cluster.decisions("7")[-1])
            assert (story.tool_error, story.undo_error) == errors

    run(scene())
    assert evidence == [None]


@pytest.mark.parametrize("late", ["never", "after the last try", "after the undo"])
def test_a_kept_effect_is_not_undone_and_no_reader_takes_it_for_undone(late):
    runs = []

    async def undo(given):
        runs.append(given)
        if late != "after the undo":
            raise NotCompensated

    async def scene():
        async with shop() as (cluster, connection, planner), compensator(connection, "charge", undo, retry_first_ms=0):
            permit = await give_up(
                planner, max_epochs=2, orphans=Orphans.REPORT if "undo" in late else Orphans.COMPENSATE
            )
            await planner.settled("7", LONG_MS)
            if late != "never":
                await planner.complete(permit, b"late")
            async for _ in Operator(connection, "ada").keep("7", "it was delivered"):
                await asyncio.sleep(1)
            outcome = await planner.resume("7")
            assert isinstance(outcome, Kept)
            assert isinstance(outcome, Escalated)
            assert not isinstance(outcome, Compensated)
            story = await fetch_summary(connection, cluster.decisions("7")[-1])
            assert (story.state, story.resolved_by, story.note) == (State.KEPT, "ada", "it was delivered")
            assert [state_of_record(record) for record in cluster.records()] == [State.KEPT]
            assert await Operator(connection, "ada").standing() == []

    run(scene())
    assert len(runs) == 1


def test_only_a_call_that_needs_a_person_is_kept_and_a_note_is_never_cut():
    async def scene():
        async with shop() as (_, connection, planner):
            await planner.complete(await planner.open("charge", call_id="7"), b"ok")
            with pytest.raises(NothingToResolveError):
                await anext(Operator(connection, "ada").keep("7"))
            with pytest.raises(UsageError, match="too long"):
                await anext(Operator(connection, "ada").keep("7", "x" * 500))

    run(scene())


class Pager:
    """Notes alarms and all-clears. The undo fails until `is_mended`."""

    def __init__(self):
        self.got, self.is_mended = [], False

    async def undo(self, given):
        if not self.is_mended:
            raise NotCompensated

    async def alarm(self, story):
        self.got.append(("alarm", story.call_id))

    async def all_clear(self, story):
        self.got.append((story.headline, story.call_id))

    def on(self, connection, **more):
        tell = with_all_clear(self.alarm, self.all_clear)
        return compensator(connection, "charge", self.undo, on_attention=tell, **more)


async def said(decisions):
    async for _ in decisions:
        pass
    await asyncio.sleep(60)


def test_an_alarm_gets_one_all_clear_when_its_call_ends_and_not_when_the_undo_is_only_asked_for():
    pager = Pager()

    async def scene():
        async with shop() as (_, connection, planner), pager.on(connection):
            operator = Operator(connection, "ada")
            await give_up(planner, "7")
            await asyncio.sleep(600)
            await said(operator.compensate_again("7"))
            pager.is_mended = True
            await give_up(planner, "never needs a person")
            await said(operator.compensate_again("7"))

    run(scene())
    assert pager.got == [("alarm", "7"), ("alarm", "7"), ("undone", "7")]


def test_a_plain_function_gets_no_all_clear():
    pager = Pager()

    async def scene():
        async with (
            shop() as (_, connection, planner),
            compensator(connection, "charge", pager.undo, on_attention=pager.alarm),
        ):
            await give_up(planner)
            await asyncio.sleep(600)
            await said(Operator(connection, "ada").keep("7"))

    run(scene())
    assert pager.got == [("alarm", "7")]


@pytest.mark.parametrize("has_journal", [True, False])
def test_a_call_that_ends_between_two_starts_gets_its_all_clear_with_a_journal(has_journal):
    pager, journal = Pager(), MemoryJournal()

    async def scene():
        async with shop() as (_, connection, planner):
            async with pager.on(connection, journal=journal):
                await give_up(planner, "7")
                await asyncio.sleep(600)
            await said(Operator(connection, "ada").keep("7"))
            await give_up(planner, "never needs a person")
            pager.is_mended = True
            for _ in range(2):
                async with pager.on(connection, journal=journal if has_journal else MemoryJournal()):
                    await asyncio.sleep(60)

    run(scene())
    assert pager.got == [("alarm", "7"), ("kept by a person", "7")][: 1 + has_journal]


def test_an_all_clear_is_tried_again_also_after_a_restart():
    pager, journal, tries = Pager(), MemoryJournal(), []

    async def away(story):
        tries.append(story.call_id)
        raise ConnectionError

    async def scene():
        async with shop() as (_, connection, planner):
            tell = with_all_clear(pager.alarm, away)
            async with compensator(connection, "charge", pager.undo, journal=journal, on_attention=tell):
                await give_up(planner)
                await asyncio.sleep(600)
                await said(Operator(connection, "ada").no_effect("7"))
            async with pager.on(connection, journal=journal):
                await asyncio.sleep(60)

    run(scene())
    assert len(tries) > 2
    assert pager.got == [("alarm", "7"), ("undone", "7")]


@pytest.mark.parametrize("seed", range(20))
def test_across_restarts_each_start_hears_of_the_open_calls_and_each_alarm_is_cleared_once(seed):
    choose, journal, open_ids, closed_ids, cleared = random.Random(seed), MemoryJournal(), set(), [], []

    async def change_the_log(connection, planner):
        async with compensator(connection, "charge", refused, name="another"):
            for _ in range(choose.randrange(3)):
                open_ids.add(call_id := str(len(open_ids) + len(closed_ids)))
                await give_up(planner, call_id)
        await asyncio.sleep(60)

    async def close_some(connection):
        for call_id in choose.sample(sorted(open_ids), choose.randint(0, len(open_ids))):
            await said(Operator(connection, "ada").keep(call_id))
            open_ids.remove(call_id)
            closed_ids.append(call_id)

    async def scene():
        async with shop(snapshot_interval=choose.choice([1, 7, 1_000])) as (_, connection, planner):
            await change_the_log(connection, planner)
            async with compensator(connection, "charge", refused, journal=journal):  # it has no channel yet
                await planner.cancel("moves the positions")
                await asyncio.sleep(60)
            for _ in range(4):
                await close_some(connection)
                await change_the_log(connection, planner)
                pager = Pager()
                async with pager.on(connection, journal=journal):
                    await asyncio.sleep(60)
                    assert sorted(call_id for kind, call_id in pager.got if kind == "alarm") == sorted(open_ids)
                    await close_some(connection)
                cleared.extend(call_id for kind, call_id in pager.got if kind != "alarm")

    run(scene())
    assert sorted(cleared) == sorted(closed_ids)
