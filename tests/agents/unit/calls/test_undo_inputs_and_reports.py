"""What an undo receives, when it runs for the last time, and what its report says in special cases."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from epochfence.calls import Key, PersonNeeded, ledgers
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.keys.identity import build_run_id
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.calls.rollback.reports import NotUndoneReason
from epochfence.calls.rollback.undo_forecast import LEFT_OUT
from epochfence.calls.rollback.wait_limits import RollbackParent
from epochfence.clients.function_runner import NoEffect
from epochfence.conventions.relations import CONVERSATION_LABEL, parse_undo_order
from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import Outcome
from epochfence.wire.event_ids import ReasonCode
from tests.support.logs.builders import result
from tests.support.logs.raw_ledgers import raw_ledger
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    REFUSES,
    REQUEST_LOST,
    Reply,
    about,
    now,
    scenario,
    to_ledger,
)

FINISH = {"in_doubt": "finish", "idempotent": True}


def booking(replica, *seats, **options):
    """A tool that makes an inner call for each seat."""

    async def execute(call):
        for seat in seats:
            await replica.book(seat, outer=call.run, **options)
        return b""

    return execute


@scenario
async def test_the_undo_of_a_success_has_its_values_and_a_higher_token(fleet):
    replica = await fleet.replica(undo=(undo := AsyncMock()))
    success = await replica.book("a", labels={"user": "ada"})
    await replica.calls.rollback("trip")
    (effect,) = undo.call_args.args
    assert (effect.call_id, effect.answer, effect.labels, effect.is_last) == ("a", b"booked", {"user": "ada"}, True)
    assert effect.run.token == (success.incarnation, 3)
    labels = (
        await replica.calls.log.fetch_tool_call(*to_call_ref(await replica.calls.log.fetch_state("undo/a")))
    ).labels
    assert (labels["user"], labels[CONVERSATION_LABEL], parse_undo_order(labels)[:2]) == (
        "ada",
        "trip",
        (success.incarnation, 1),
    )


@pytest.mark.parametrize(
    ("options", "replies", "delays"),
    [
        ({}, [], [0]),
        (FINISH, [], [0]),
        (FINISH, [replace(FAILS, lands=14)], [0, 15]),
        ({"in_doubt": "finish", "lookup": True}, [REQUEST_LOST], [0]),
    ],
)
@scenario
async def test_a_success_is_undone_again_only_if_another_request_can_land(fleet, options, replies, delays):
    replica = await fleet.replica(**options)
    fleet.tool.replies = list(replies)
    await replica.book("a")
    began_s = now()
    await replica.calls.undo("a")
    assert ([at_s - began_s for at_s in fleet.undo.times], fleet.seats) == (about(delays), [])


@pytest.mark.parametrize(("options", "times"), [({"max_timeout_ms": 60_000}, [1, 16]), ({"linger_ms": 3_000}, [4, 15])])
@scenario
async def test_the_undos_of_a_cancelled_call_count_from_its_cancellation(fleet, options, times):
    replica = await fleet.replica(**options)
    fleet.tool.replies = [HANGS]
    await replica.start("a")
    await replica.calls.undo("a")
    assert fleet.undo.times == about(times)


@scenario
async def test_an_effect_that_the_lookup_finds_absent_at_first_is_undone_when_it_shows(fleet):
    replica = await fleet.replica(lookup=True, undo=(undo := AsyncMock()))
    fleet.tool.replies = [replace(HANGS, lands=12)]
    await replica.book("a")
    await asyncio.sleep(10)
    runs = [(call.args[0].answer, call.args[0].is_last) for call in undo.call_args_list]
    assert runs == [(None, False), (b"found", False), (b"found", True)]


@pytest.mark.parametrize("is_operator", [False, True])
@scenario
async def test_an_undo_finds_the_run_after_several_refusals(fleet, is_operator):
    replica = await fleet.replica()
    fleet.tool.replies = [REFUSES] * 2
    for _ in range(3):
        await replica.book("a", identity=Key("a"))
    if is_operator:
        operator = OperatorRollback(replica.calls.log)
        await operator.select_call("a")
        undone = [line async for line in operator.apply(await operator.preview(), 60)]
    else:
        undone = (await replica.calls.undo("a")).undone
    assert ([one.call_id for one in undone], fleet.released) == ([build_run_id("a", 2)], ["a"])


@scenario
async def test_a_call_whose_undo_ends_while_the_rollback_waits_is_still_reported(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [HANGS]
    await replica.book("a")
    await replica.start("b")
    fleet.undo.replies = [Reply(9)]
    assert (await replica.calls.rollback("trip")).undone == [("b", "book"), ("a", "book")]


@pytest.mark.parametrize("payload", [b"sold out", b'{"asks":1}'])
@scenario
async def test_a_call_that_ends_without_an_effect_while_the_rollback_waits_is_not_reported(fleet, payload):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(3, lambda: NoEffect(payload), lands=None)]
    await replica.start("a")
    await replica.book("b")
    fleet.undo.replies = [Reply(5)]
    report = await replica.calls.rollback("trip")
    assert (report.undone, report.not_undone) == ([("b", "book")], [])


@scenario
async def test_a_rollback_waits_only_once_for_a_tool_that_nobody_has(fleet):
    first = await fleet.replica()
    for seat in "ab":
        await first.book(seat)
    await first.crash()
    report = await (await fleet.replica(name="other")).calls.rollback("trip")
    assert (len(report.not_undone), now()) == (2, about(10))


@pytest.mark.parametrize(("seats", "remark"), [([], ReasonCode.NESTED_NO_UNDO), (["shipped"], ReasonCode.REFUSED)])
@scenario
async def test_the_refusal_of_an_outer_call_names_its_own_calls_and_the_deepest_cause(fleet, seats, remark):
    async def undo(effect):
        if effect.call_id == "shipped":
            raise PersonNeeded("it has shipped")

    async def outer(call):
        await booking(replica, *seats)(call)
        return await booking(replica, "middle", execute=booking(mailer, "mail"))(call)

    replica, mailer = await fleet.replica(undo=undo), await fleet.replica(name="mail", undo=None)
    ref = to_call_ref(await replica.book("outer", execute=outer))
    nested = await replica.calls._services.rollback.roll_back_nested_calls(
        RollbackParent(ref, str(ref), is_resumed=False)
    )
    refusal = nested.error
    assert refusal.reason.startswith("its inner call book (middle)")
    assert (refusal.remark, refusal.reason.endswith(", and 1 more")) == (remark, bool(seats))


@pytest.mark.parametrize(("is_continued", "seats"), [(True, ["inner", "k"]), (False, [])])
@scenario
async def test_the_inner_calls_of_a_question_stay_if_another_conversation_has_answered(fleet, is_continued, seats):
    async def ask(call):
        await booking(replica, "inner")(call)
        raise NoEffect(b'{"asks":1}')

    replica = await fleet.replica()
    await replica.book("k", identity=Key("k"), execute=ask)
    if is_continued:
        fleet.tool.replies = [replace(REFUSES, error=lambda: NoEffect(b'{"asks":2}'))]
        for _ in range(2):
            await replica.book("k", identity=Key("k"), conversation="other")
    await replica.calls.rollback("trip")
    assert fleet.seats == seats


@scenario
async def test_a_hold_that_overtakes_the_last_release_keeps_the_call(fleet):
    replica = await fleet.replica()
    await replica.book("a", identity=Key("a"))
    replica.delay(to_ledger("withheld/", "close"), 2)
    rollback = asyncio.create_task(replica.calls.rollback("trip"))
    await asyncio.sleep(1)
    await replica.book(
        "holder", conversation="other", execute=booking(replica, "a", identity=Key("a"), conversation="other")
    )
    assert (await rollback).not_undone[0].reason.endswith("and still holds it")
    assert (fleet.seats, fleet.undo.times) == (["a"], [])


@scenario
async def test_an_operator_must_name_one_of_several_agents(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    await replica.calls.log.ledger(ledgers.conversation("trip")).append(ledgers.CallRequested("b", "bo/book", "bo/"))
    operator = OperatorRollback(replica.calls.log)
    with pytest.raises(UsageError, match="one of '', 'bo'"):
        await operator.select_conversation("trip", None, None)
    for agent, arguments in (("", [b"a"]), ("bo", [])):
        await operator.select_conversation("trip", None, agent)
        assert [line.arguments for line in await operator.preview()] == arguments


@scenario
async def test_an_operator_sees_a_running_undo_all_calls_behind_it_and_then_its_end(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(), Reply(), FAILS]
    for seat in "abc":
        await replica.book(seat, resources=["row"])
    operator = OperatorRollback(replica.calls.log)
    await operator.select_conversation("trip", None, None)
    lines = await operator.preview()
    assert [line.reason for line in lines] == [
        "it is being undone already",
        *["it waits for the undo of a later call"] * 2,
    ]
    await asyncio.sleep(20)
    assert [(line.call_id, line.state) async for line in operator.apply(lines, 60)] == [
        (seat, "undone") for seat in "cba"
    ]


@pytest.mark.parametrize("is_rollback", [False, True])
@scenario
async def test_an_operator_is_not_told_that_no_agent_runs_while_one_waits_for_credentials(fleet, is_rollback):
    replica = await fleet.replica(can_undo=AsyncMock(side_effect=lambda *_: now() >= 12))
    await replica.book("a")
    operator = OperatorRollback(replica.calls.log)
    await (operator.select_conversation("trip", None, None) if is_rollback else operator.select_call("a"))
    assert [line.state async for line in operator.apply(await operator.preview(), 60)] == ["undone"]


@scenario
async def test_a_preview_ends_no_hold_and_bars_no_inner_call(fleet):
    async def outer(call):
        await asyncio.sleep(2)
        return await booking(replica, "inner")(call)

    replica = await fleet.replica()
    caller = await replica.start("k", identity=Key("k"), execute=outer)
    operator = OperatorRollback(replica.calls.log)
    await operator.select_call("k")
    assert [line.state for line in await operator.preview()] == ["to undo"]
    assert await caller == await replica.book("k", identity=Key("k"))
    assert fleet.seats == ["inner"]


@pytest.mark.parametrize(
    ("equal_call", "state"),
    [("later", "needs a person"), ("earlier", "undone"), ("refused", "undone"), ("undone", "undone")],
)
@scenario
async def test_a_late_answer_is_undone_unless_a_later_equal_call_stands(fleet, equal_call, state):
    replica = await fleet.replica()
    if equal_call == "earlier":
        await replica.start("b", "seat")
    fleet.tool.replies = [Reply(30, lands=30), REFUSES if equal_call == "refused" else Reply()]
    await (await fleet.replica()).book("a", "seat")
    await replica.book("b", "seat")
    if equal_call == "undone":
        await replica.calls.undo("b")
    await asyncio.sleep(40)
    assert fleet.states["a"] == state


@pytest.mark.parametrize("is_rollback", [False, True])
@scenario(retention_ms=60_000)
async def test_the_undo_of_a_forgotten_call_does_not_count_for_a_new_call_with_its_id(fleet, is_rollback):
    replica = await fleet.replica()
    await replica.book("a", conversation=None)
    await asyncio.sleep(55)
    await replica.calls.undo("a")
    await asyncio.sleep(10)
    await raw_ledger(replica.calls.log, "any").fetch_head()  # the log forgets only when it decides something
    await replica.book("a")
    if is_rollback:
        operator = OperatorRollback(replica.calls.log)
        await operator.select_conversation("trip", None, None)
        assert [line.reason async for line in operator.apply(await operator.preview(), 20)] == [LEFT_OUT]
    else:
        assert (await replica.calls.undo("a")).not_undone == [("a", "book", NotUndoneReason.UNDO_ID_IN_USE.value)]
    assert fleet.seats == ["a"]


@pytest.mark.parametrize(("seconds", "state"), [(70, "undone"), (80, "needs a person")])
@scenario(retention_ms=60_000)
async def test_a_missing_start_proves_nothing_once_it_can_be_forgotten(fleet, seconds, state):
    first = await fleet.replica()
    await first.start("a", resources=["row"], before=HANGS.play)
    await first.crash()
    await asyncio.sleep(seconds)
    await fleet.replica()
    await asyncio.sleep(20)
    assert (fleet.states, fleet.undo.times) == ({"a": state}, [])


@pytest.mark.parametrize("obstacle", ["changed resource", "inner call"])
@scenario
async def test_a_refused_undo_gets_no_new_epoch_while_its_obstacle_stands(fleet, obstacle):
    replica, mailer = await fleet.replica(), await fleet.replica(name="mail", undo=None)
    if obstacle == "inner call":
        await replica.book("a", execute=booking(mailer, "mail"))
    else:
        await replica.book("a", resources=["row"])
        await replica.book("b", resources=["row"], conversation="other")
    first = await replica.calls.rollback("trip"), await replica.calls.log.fetch_state("undo/a")
    assert first[0].not_undone[-1].call_id == "a"
    assert (await replica.calls.rollback("trip"), await replica.calls.log.fetch_state("undo/a")) == first


@scenario
async def test_an_undo_by_id_is_announced_to_each_conversation_that_has_the_answer(fleet):
    replica, conversations = await fleet.replica(), ["trip", "other", "long" * 200]
    for conversation in conversations:
        await replica.book("a", identity=Key("a"), conversation=conversation)
    await replica.calls.undo("a")
    news = [await replica.calls.unseen(conversation, None, lambda _: False) for conversation in conversations]
    assert [len(unseen.taken_back) for unseen in news] == [1, 1, 1]


@scenario
async def test_a_late_refusal_of_the_first_try_does_not_spare_the_second_its_undo(fleet):
    """A replica that takes no lease, such as one of 0.4.0, reports the refusal without knowing of the second try."""
    await fleet.crash_in_call("a", replace(HANGS, lands=None), idempotent=True)
    fleet.tool.replies = [replace(HANGS, lands=14)]
    await (await fleet.replica(idempotent=True)).book("a")
    (record,) = fleet.cluster.records()
    fleet.cluster.append(replace(result(1, call_id="a", incarnation=record.incarnation), outcome=Outcome.FAILURE))
    await asyncio.sleep(100)
    assert (len(fleet.tool.times), fleet.released, fleet.seats) == (2, ["a"], [])
