"""`in_doubt="finish"`: a call in doubt ends with one effect and its answer. Each test looks at the backend."""

import asyncio
from contextlib import suppress
from itertools import pairwise

import pytest

from epochfence.agents import NotDone, fenced, this_call
from epochfence.calls.rollback.holding import HoldsLedger
from epochfence.clients import KeptAnswer
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from tests.support.logs.post_office import (
    HANGS,
    REFUSED,
    REQUEST_LOST,
    Fate,
    PostOffice,
    RefusedError,
    answer_lost,
    slow,
)
from tests.support.logs.shop import scene

LONG_S = 3_600
MAIL = "mail 7"


def now():
    return asyncio.get_running_loop().time()


async def opened(shop, office, **options):
    """A replica with the office's tool, and the list of its alarms."""
    send, alarms = office.tool(**options), []
    return await shop.open(send, on_attention=alarms.append), send, alarms


async def crash_after(shop, seconds, tool, **place):
    """Call a tool in a replica that loses the log after this time, and whose caller dies with it."""
    fence, cut_off = await shop.mortal(tool)
    asking = asyncio.create_task(shop.ask(fence, tool, 7, **place))
    await asyncio.sleep(seconds)
    cut_off()
    asking.cancel()
    with suppress(BaseException):
        await asking


async def news(fence, bookmark=None):
    missed = await fence.missed("trip", bookmark=bookmark)
    return missed.notes, missed.bookmark


# ---- while the caller waits ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fates", "backend", "options", "requests"),
    [
        ([slow(50)], {}, {"undo": True}, 1),
        ([slow(150)], {}, {"lookup": True}, 1),
        ([slow(150)], {"takes_keys": True}, {}, 1),
        ([REQUEST_LOST], {}, {"lookup": True}, 2),
        ([answer_lost()], {"lag": 30}, {"lookup": True, "undo": True}, 1),
        ([answer_lost(lands=79)], {}, {"lookup": True}, 1),
        ([Fate(1, 1e9)], {}, {"lookup": True}, 1),
        ([answer_lost(lands=7_200)], {"takes_keys": True}, {}, 2),
        ([answer_lost(), REFUSED, REQUEST_LOST], {"takes_keys": True}, {"undo": True}, 4),
        ([answer_lost(), *[REFUSED] * 100], {"takes_keys": True, "lag": 20}, {"lookup": True}, None),
    ],
    ids=[
        "a late answer",
        "a slow try is not run again",
        "a slow try with a key is not doubled",
        "a lost request",
        "a search that lags",
        "a request that lands at the last moment",
        "a tool that hangs after its effect",
        "a request of two hours",
        "a refusal of a later try",
        "only the search can tell",
    ],
)
@scene
async def test_the_caller_gets_the_answer_of_the_one_effect(shop, fates, backend, options, requests):
    office = PostOffice(*fates, **backend)
    fence, send, alarms = await opened(shop, office, **options)
    assert await shop.ask(fence, send, 7) == MAIL
    await asyncio.sleep(3 * LONG_S)
    assert (office.counts, alarms) == ((1, 1), [])
    assert requests in (None, len(office.requests))
    assert len({key for _, key in office.requests}) == 1
    assert list(shop.states().values()) == ["done"]


@scene
async def test_a_lost_request_is_sent_again_only_when_the_first_cannot_land(shop):
    office = PostOffice(REQUEST_LOST)
    fence, send, _ = await opened(shop, office, lookup=True)
    await shop.ask(fence, send, 7)
    (first, _), (second, _) = office.requests
    assert 80 <= second - first < 81


@scene
async def test_the_pauses_between_tries_grow(shop):
    office = PostOffice(*[Fate(None, 0, ConnectionError)] * 5, takes_keys=True)
    fence, send, _ = await opened(shop, office)
    assert await shop.ask(fence, send, 7) == MAIL
    times = [at for at, _ in office.requests]
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert pauses == sorted(set(pauses))
    assert pauses[-1] > 8 * pauses[0]


@pytest.mark.parametrize("nothing", [False, []])
@scene
async def test_an_empty_search_result_is_not_taken_for_the_answer(shop, nothing):
    office, alarms = PostOffice(REQUEST_LOST), []

    @fenced(undo=None, key=None, in_doubt="finish", lookup=lambda call: nothing, timeout=5, settle=5)
    async def send(order: int):
        return await office.send(order, this_call().idempotency_key)

    fence = await shop.open(send, on_attention=alarms.append)
    assert isinstance(await shop.ask(fence, send, 7), NotDone)
    await asyncio.sleep(200)
    assert "return the tool's answer, or None" in alarms[0].cause
    assert len(office.requests) == 1


@pytest.mark.parametrize("undo", [False, True])
@pytest.mark.parametrize("step", [1, 2], ids=["its own call", "the call of a dead replica"])
@scene
async def test_no_replica_ends_a_call_between_the_refused_tries_of_a_waiting_caller(shop, undo, step):
    office = PostOffice(answer_lost(), *[REFUSED] * 30, takes_keys=True)
    fence, send, alarms = await opened(shop, office, undo=undo, max_timeout=300)
    _, _, other_alarms = await opened(shop, office, undo=undo, max_timeout=300)
    if step == 2:
        await crash_after(shop, 1, office.tool(undo=undo, max_timeout=300), step=1)
    assert await shop.ask(fence, send, 7, step=step) == MAIL
    await asyncio.sleep(200)
    assert (office.counts, alarms, other_alarms) == ((1, 1), [], [])


@scene
async def test_a_search_that_is_down_never_lets_the_tool_run_again(shop):
    office = PostOffice(answer_lost())
    office.search_is_down = True
    fence, send, alarms = await opened(shop, office, lookup=True)
    assert (await shop.ask(fence, send, 7, step=1)).is_under_way
    await asyncio.sleep(LONG_S)
    assert (len(office.requests), len(alarms)) == (1, 1)
    office.search_is_down = False
    await asyncio.sleep(LONG_S)
    assert list(shop.states().values()) == ["kept"]
    assert await shop.ask(fence, send, 7, step=1) == MAIL


@pytest.mark.parametrize("fates", [[REFUSED], [REQUEST_LOST, REFUSED]], ids=["first try", "after an absent try"])
@scene
async def test_a_refusal_ends_the_call_if_no_earlier_try_can_have_an_effect(shop, fates):
    office = PostOffice(*fates)
    fence, send, alarms = await opened(shop, office, lookup=True)
    with pytest.raises(RefusedError):
        await shop.ask(fence, send, 7)
    assert (office.counts, alarms, list(shop.states().values())) == ((0, 0), [], ["failed"])


@pytest.mark.parametrize(("undo", "stand", "alarmed"), [(False, 1, 1), (True, 0, 0)], ids=["no undo", "undo"])
@scene
async def test_without_a_key_or_a_search_the_fence_does_not_guess(shop, undo, stand, alarmed):
    office = PostOffice(answer_lost(lands=50))
    fence, send, alarms = await opened(shop, office, undo=undo)
    told = await shop.ask(fence, send, 7)
    assert now() < 10
    assert "it failed (ConnectionError" in str(told)
    assert not told.is_under_way
    await asyncio.sleep(LONG_S)
    assert (len(office.requests), office.counts, len(alarms)) == (1, (1, stand), alarmed)


@scene
async def test_a_call_in_time_writes_no_more_events_than_one_that_is_undone_in_doubt(shop):
    office = PostOffice()
    events = []
    for order, in_doubt in enumerate(("undo", "finish")):
        send = office.tool(undo=True, lookup=True, in_doubt=in_doubt, name=in_doubt)
        fence = await shop.open(send)
        await shop.ask(fence, send, 100 + order)
        before = len(shop.cluster.decisions(ledgers=True))
        await shop.ask(fence, send, order)
        await asyncio.sleep(LONG_S)
        events.append(len(shop.cluster.decisions(ledgers=True)) - before)
    assert events == [3, 3]


@scene
async def test_a_second_try_gets_the_answers_of_the_inner_calls_of_the_first(shop):
    office, add = PostOffice(REQUEST_LOST), shop.tool()

    @fenced(undo=None, key=None, in_doubt="finish", idempotent=True)
    async def send(order: int) -> str:
        await add("stamps")
        return await office.send(order, this_call().idempotency_key)

    fence = await shop.open(send, add)
    assert await shop.ask(fence, send, 7) == MAIL
    assert (shop.changed, office.counts) == ({"stamps": 1}, (1, 1))


# ---- after the caller has left ------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"undo": True}, {"lookup": True}, {"key": lambda args: args["order"]}])
@pytest.mark.parametrize("answers_at", [70, 400])
@scene
async def test_a_late_success_is_rejected_and_kept_with_its_answer(shop, options, answers_at):
    office = PostOffice(slow(answers_at))
    fence, send, alarms = await opened(shop, office, max_timeout=30, **options)
    told = await shop.ask(fence, send, 7, step=1)
    assert 30 <= now() < 31
    assert told.is_under_way
    assert "still under way" in str(told)
    await asyncio.sleep(LONG_S)
    assert list(shop.states().values()) == ["kept"]
    results = [found.decision for found in shop.cluster.decisions() if found.decision.event == "RESULT"]
    assert {(result.verdict, result.reason) for result in results} == {("REJECT", "STALE_EPOCH")}
    assert await shop.ask(fence, send, 7, step=1) == MAIL
    assert (office.counts, len(office.requests), alarms) == ((1, 1), 1, [])


@scene
async def test_a_repetition_waits_for_the_late_answer(shop):
    office = PostOffice(slow(50))
    fence, send, _ = await opened(shop, office, max_timeout=30)
    other, other_send, _ = await opened(shop, office, max_timeout=30)
    assert (await shop.ask(fence, send, 7, step=1)).is_under_way
    assert await shop.ask(other, other_send, 7, step=1) == MAIL
    assert 50 <= now() < 51


@scene
async def test_no_request_is_sent_after_the_wait_unless_the_caller_asks_again(shop):
    office = PostOffice(*[REQUEST_LOST] * 1_000, takes_keys=True)
    fence, send, alarms = await opened(shop, office)
    assert (await shop.ask(fence, send, 7, step=1)).is_under_way
    assert 160 <= now() < 161
    sent = len(office.requests)
    await asyncio.sleep(LONG_S)
    assert (len(office.requests), len(alarms)) == (sent, 1)
    office.fates.clear()
    assert await shop.ask(fence, send, 7, step=1) == MAIL
    assert (office.counts, list(shop.states().values())) == ((1, 1), ["kept"])
    assert len({key for _, key in office.requests}) == 1


@pytest.mark.parametrize(("hours", "requests"), [(22, 2), (25, 1)])
@scene
async def test_no_try_relies_on_a_key_that_the_backend_may_have_forgotten(shop, hours, requests):
    office = PostOffice(answer_lost(), takes_keys=True)
    await crash_after(shop, 2, office.tool(), step=1)
    fence, send, alarms = await opened(shop, office)
    await asyncio.sleep(hours * LONG_S)
    heard = await shop.ask(fence, send, 7, step=1)
    assert (len(office.requests), office.counts) == (requests, (1, 1))
    assert len(alarms) == 1
    assert heard == MAIL if requests == 2 else "flagged for an operator" in str(heard)


PAST_ALL_EPOCHS_S = 2 * 3600  # the watchdog backs off


@scene
async def test_a_tool_that_hangs_needs_a_person_and_its_answer_still_closes_the_call(shop):
    office = PostOffice(slow(PAST_ALL_EPOCHS_S + LONG_S))
    fence, send, alarms = await opened(shop, office, undo=True)
    await shop.ask(fence, send, 7, step=1)
    await asyncio.sleep(PAST_ALL_EPOCHS_S)
    assert len(alarms) == 1
    await asyncio.sleep(2 * LONG_S)
    assert (office.counts, list(shop.states().values())) == ((1, 1), ["kept"])


@scene
async def test_an_answer_after_a_person_has_closed_the_call_is_not_kept(shop):
    office = PostOffice(slow(PAST_ALL_EPOCHS_S + LONG_S))
    fence, send, _ = await opened(shop, office, undo=True)
    call_id = (await shop.ask(fence, send, 7)).outcome.call_id
    await asyncio.sleep(PAST_ALL_EPOCHS_S)
    async with shop.cluster.connect() as connection:
        assert [found async for found in Operator(connection, "support").no_effect(call_id)]
    await asyncio.sleep(2 * LONG_S)
    assert office.counts == (1, 0)


@scene
async def test_a_call_that_turns_out_absent_runs_anew_when_its_step_is_repeated(shop):
    office = PostOffice(REQUEST_LOST)
    fence, send, alarms = await opened(shop, office, lookup=True, max_timeout=30)
    assert (await shop.ask(fence, send, 7, step=1)).is_under_way
    await asyncio.sleep(LONG_S)
    assert (office.counts, alarms) == ((0, 0), [])
    assert [await shop.ask(fence, send, 7, step=1) for _ in range(2)] == [MAIL, MAIL]
    assert office.counts == (1, 1)


@scene
async def test_a_repeated_step_does_not_run_anew_if_the_model_has_made_the_call_again(shop):
    office = PostOffice(REQUEST_LOST)
    fence, send, _ = await opened(shop, office, lookup=True, max_timeout=30)
    await shop.ask(fence, send, 7, step=1)
    await asyncio.sleep(LONG_S)
    assert [await shop.ask(fence, send, 7, step=step) for step in (2, 1, 2, 1)] == [MAIL] * 4
    assert office.counts == (1, 1)


# ---- equal calls --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options", [{}, {"undo": True}, {"resource": lambda args: "mailbox"}], ids=["", "undo", "resource"]
)
@pytest.mark.parametrize("after_s", [0, 100], ids=["under way", "kept"])
@scene
async def test_an_equal_call_gets_the_answer_once_and_is_then_a_new_call(shop, options, after_s):
    office = PostOffice(slow(50))
    fence, send, _ = await opened(shop, office, max_timeout=30, **options)
    other, other_send, _ = await opened(shop, office, max_timeout=30, **options)
    await shop.ask(fence, send, 7, step=1)
    await asyncio.sleep(after_s)
    assert await shop.ask(other, other_send, 7, step=2) == MAIL
    assert await shop.ask(fence, send, 7, step=2) == MAIL
    assert office.counts == (1, 1)
    assert (await news(fence))[0] == []
    assert await shop.ask(fence, send, 7, step=3) == MAIL
    assert office.counts == (2, 2)


@scene
async def test_an_equal_call_is_new_in_another_conversation_and_after_the_model_was_told(shop):
    office = PostOffice(slow(50))
    fence, send, _ = await opened(shop, office, max_timeout=30)
    await shop.ask(fence, send, 7)
    await shop.ask(fence, send, 7, conversation="other")
    await shop.ask(fence, send, 8)
    await asyncio.sleep(100)
    await news(fence)
    await shop.ask(fence, send, 7)
    assert office.counts == (4, 4)


@scene
async def test_an_equal_call_is_new_after_the_first_caller_has_got_a_kept_answer(shop):
    office = PostOffice(answer_lost())
    office.search_is_down = True
    fence, send, _ = await opened(shop, office, lookup=True)
    await opened(shop, office, lookup=True)
    asyncio.get_running_loop().call_later(90, setattr, office, "search_is_down", False)
    assert await shop.ask(fence, send, 7) == MAIL
    assert list(shop.states().values()) == ["kept"]
    assert await shop.ask(fence, send, 7) == MAIL
    assert office.counts == (2, 2)


@pytest.mark.parametrize("told_by", ["an equal call", "the next turn"])
@scene
async def test_an_equal_call_is_not_new_until_the_model_knows_that_a_person_has_kept_the_first(shop, told_by):
    office = PostOffice(answer_lost())
    fence, send, _ = await opened(shop, office)
    call_id = (await shop.ask(fence, send, 7)).outcome.call_id
    await asyncio.sleep(100)
    async with shop.cluster.connect() as connection:
        assert [found async for found in Operator(connection, "support").keep(call_id)]
    told = await (shop.ask(fence, send, 7) if told_by == "an equal call" else news(fence))
    assert "its effect stays" in str(told)
    assert office.counts == (1, 1)
    assert await shop.ask(fence, send, 7) == MAIL
    assert office.counts == (2, 2)


@pytest.mark.parametrize("fates", [(slow(50), Fate()), (Fate(), slow(50)), (slow(50), REFUSED)])
@scene
async def test_an_equal_call_waits_for_the_one_of_two_parallel_calls_that_is_under_way(shop, fates):
    office = PostOffice(*fates)
    fence, send, _ = await opened(shop, office, max_timeout=30)
    await asyncio.gather(shop.ask(fence, send, 7), shop.ask(fence, send, 7), return_exceptions=True)
    assert await shop.ask(fence, send, 7) == MAIL
    assert len(office.requests) == 2
    assert await shop.ask(fence, send, 7) == MAIL
    assert len(office.requests) == 3


@pytest.mark.parametrize("replicas", [1, 2])
@scene
async def test_equal_calls_whose_callers_both_wait_are_two_calls(shop, replicas):
    office = PostOffice(slow(5), slow(5))
    agents = [await opened(shop, office) for _ in range(replicas)]
    await asyncio.gather(*(shop.ask(fence, send, 7) for fence, send, _ in (agents[0], agents[-1])))
    assert office.counts == (2, 2)


@pytest.mark.parametrize("after_s", [0, 100], ids=["open", "done"])
@scene
async def test_an_equal_call_gets_the_answer_that_a_cancelled_caller_has_missed(shop, after_s):
    office = PostOffice(slow(10))
    fence, send, _ = await opened(shop, office)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(shop.ask(fence, send, 7), 1)
    await asyncio.sleep(after_s)
    assert await shop.ask(fence, send, 7) == MAIL
    assert office.counts == (1, 1)


@scene
async def test_a_cancelled_caller_sends_no_further_request(shop):
    office = PostOffice(REQUEST_LOST)
    fence, send, alarms = await opened(shop, office, lookup=True)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(shop.ask(fence, send, 7), 10)
    await asyncio.sleep(LONG_S)
    assert (len(office.requests), alarms, list(shop.states().values())) == (1, [], ["undone"])


# ---- giving up ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("at_s", [1, 10, 35, 60, 100, 300])
@pytest.mark.parametrize(
    ("fates", "backend", "options"),
    [
        ([slow(70)], {}, {}),
        ([answer_lost(lands=75)], {}, {"lookup": True}),
        ([REQUEST_LOST], {}, {"lookup": True}),
        ([answer_lost(lands=75)], {"takes_keys": True}, {}),
        ([REQUEST_LOST] * 100, {"takes_keys": True}, {}),
    ],
    ids=["slow", "found late", "lost", "first request lands last", "backend is down"],
)
@scene
async def test_a_rollback_ends_the_finishing_and_undoes_what_lands(shop, fates, backend, options, at_s):
    office = PostOffice(*fates, **backend)
    fence, send, alarms = await opened(shop, office, undo=True, max_timeout=30, **options)
    asking = asyncio.create_task(shop.ask(fence, send, 7, step=1))
    await asyncio.sleep(at_s)
    report = await fence.rollback("trip")
    assert (report.not_undone, office.mails) == ([], [])
    await asking
    await asyncio.sleep(LONG_S)
    assert (office.mails, alarms) == ([], [])
    assert all(sent_at <= at_s + 0.1 for sent_at, _ in office.requests)


@pytest.mark.usefixtures("final_reports")
@scene
async def test_a_rollback_ends_the_tries_at_once_although_it_undoes_a_later_call_first(shop):
    office = PostOffice(*[REQUEST_LOST] * 100, takes_keys=True)
    send, add = office.tool(undo=True), shop.tool()
    fence = await shop.open(send, add)
    asking = asyncio.create_task(shop.ask(fence, send, 7))
    await asyncio.sleep(1)
    await shop.ask(fence, add, "hotel")
    shop.undo_fails = lambda undo: now() < 60
    assert (await fence.rollback("trip")).not_undone == []
    await asking
    assert len(office.requests) == 1


@scene
async def test_a_call_that_was_rolled_back_is_not_run_again_by_its_step(shop):
    office = PostOffice(REQUEST_LOST)
    fence, send, _ = await opened(shop, office, lookup=True, max_timeout=30)
    await shop.ask(fence, send, 7, step=1)
    await fence.rollback("trip")
    assert isinstance(await shop.ask(fence, send, 7, step=1), NotDone)
    assert len(office.requests) == 1


@pytest.mark.parametrize("at_s", [10, 40])
@scene
async def test_a_rollback_of_a_call_without_an_undo_needs_a_person_and_says_so(shop, at_s):
    office = PostOffice(slow(70))
    fence, send, alarms = await opened(shop, office, max_timeout=30)
    asking = asyncio.create_task(shop.ask(fence, send, 7))
    await asyncio.sleep(at_s)
    assert [left.reason for left in (await fence.rollback("trip")).not_undone] == ["no undo"]
    await asking
    await asyncio.sleep(LONG_S)
    assert alarms
    assert (office.counts, len(shop.for_a_person())) == ((1, 1), 1)


@scene
async def test_a_failed_transaction_takes_back_a_call_that_is_under_way(shop):
    office = PostOffice(slow(70))
    fence, send, _ = await opened(shop, office, undo=True, max_timeout=30)
    with pytest.raises(NotDone):
        async with fence.transaction("trip", timeout=200):
            await send(7)
    await asyncio.sleep(LONG_S)
    assert office.counts == (1, 0)


@scene
async def test_a_given_up_outer_call_ends_the_tries_of_its_inner_call(shop):
    office = PostOffice(*[answer_lost()] * 100, takes_keys=True)
    send = office.tool(undo=True)

    @fenced(undo=lambda undo: None, timeout=8)
    async def invite(order: int) -> str:
        return await send(order)

    fence = await shop.open(send, invite)
    assert isinstance(await shop.ask(fence, invite, 7), NotDone)
    await asyncio.sleep(LONG_S)
    assert office.mails == []
    assert all(sent_at < 8.1 for sent_at, _ in office.requests)


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@pytest.mark.parametrize(("on_cancel", "stand"), [({}, 1), ({"on_cancel": "undo"}, 0)])
@pytest.mark.parametrize("is_shielded", [False, True])
@scene
async def test_on_cancel_gives_up_the_open_calls_of_a_cancelled_block(shop, in_doubt, on_cancel, stand, is_shielded):
    office = PostOffice(Fate(), slow(10))
    fence, send, _ = await opened(shop, office, undo=True, in_doubt=in_doubt)

    async def block():
        with fence.step("trip", step=1, tool_call_id="a", **on_cancel):
            await send(6)
            await (asyncio.shield(send(7)) if is_shielded else send(7))

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(block(), 2)
    await asyncio.sleep(LONG_S)
    assert [order for _, _, order in office.mails] == [6, 7][: 1 + stand]


# ---- crashes ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("step", [1, 2], ids=["repeated step", "equal call"])
@pytest.mark.parametrize("after_s", [1, 200])
@pytest.mark.parametrize("resource", [None, lambda args: "mailbox"], ids=["", "resource"])
@pytest.mark.parametrize(
    ("fate", "backend", "options"),
    [
        (HANGS, {}, {"lookup": True}),
        (Fate(40, 1e9), {"lag": 30}, {"lookup": True}),
        (HANGS, {"takes_keys": True}, {}),
        (Fate(40, 1e9), {"takes_keys": True}, {}),
    ],
    ids=["lost, search", "lands, search", "lost, keys", "lands, keys"],
)
@scene
async def test_another_replica_finishes_the_call_of_a_dead_one(shop, fate, backend, options, resource, after_s, step):
    office = PostOffice(fate, **backend)
    fence, send, _ = await opened(shop, office, resource=resource, **options)
    await crash_after(shop, 1, office.tool(resource=resource, **options), step=1)
    await asyncio.sleep(after_s)
    told = await shop.ask(fence, send, 7, step=step)
    await asyncio.sleep(LONG_S)
    if resource is not None and office.takes_keys and after_s == 200:  # its resource is free, so a person decides
        assert "flagged for an operator" in str(told)
        assert (len(office.requests), len(shop.for_a_person())) == (1, 1)
    else:
        assert (told, office.counts, shop.for_a_person()) == (MAIL, (1, 1), [])


@pytest.mark.parametrize("step", [1, 2], ids=["repeated step", "equal call"])
@pytest.mark.parametrize("key", [None, lambda args: args["order"]], ids=["", "key"])
@pytest.mark.parametrize(("backend", "options"), [({}, {"lookup": True}), ({"takes_keys": True}, {"undo": True})])
@scene
async def test_a_call_is_finished_although_no_replica_ran_until_its_alarm(shop, backend, options, key, step):
    office = PostOffice(HANGS, **backend)
    await crash_after(shop, 1, office.tool(key=key, **options), step=1)
    await asyncio.sleep(PAST_ALL_EPOCHS_S)
    assert len(shop.for_a_person()) == 1
    fence, send, _ = await opened(shop, office, key=key, **options)
    assert await shop.ask(fence, send, 7, step=step) == MAIL
    assert (office.counts, shop.for_a_person()) == ((1, 1), [])


@scene
async def test_no_note_calls_a_cancelled_equal_call_absent(shop):
    office = PostOffice(Fate(3, 1e9))
    fence, send, _ = await opened(shop, office, lookup=True)
    await crash_after(shop, 1, office.tool(lookup=True), step=1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(shop.ask(fence, send, 7, step=2), 5)
    await asyncio.sleep(200)
    assert office.counts == (1, 1)
    assert "no effect" not in str(await news(fence))


@scene
async def test_a_replica_without_a_caller_keeps_what_the_search_finds_and_sends_nothing(shop):
    office = PostOffice(Fate(40, 1e9), HANGS)
    fence, _, alarms = await opened(shop, office, lookup=True)
    for step in (1, 2):
        await crash_after(shop, 1, office.tool(lookup=True), step=step, conversation=f"trip {step}")
    await asyncio.sleep(100)
    assert (len(office.requests), alarms, sorted(shop.states().values())) == (2, [], ["kept", "undone"])
    state = await fence._bridge.runtime.log.fetch_state("step/trip%201/1/a/0")
    assert isinstance(state, KeptAnswer)


@pytest.mark.parametrize("undo", [True, False])
@scene
async def test_without_finishing_the_refusal_of_a_second_start_says_nothing_about_the_first(shop, undo):
    office = PostOffice(Fate(10, 1e9), REFUSED, takes_keys=True)
    fence, send, _ = await opened(shop, office, undo=undo, in_doubt="undo")
    await crash_after(shop, 1, office.tool(undo=undo, in_doubt="undo"), step=1)
    told = await shop.ask(fence, send, 7, step=1)
    await asyncio.sleep(LONG_S)
    assert not told.is_without_effect
    assert (len(office.mails), len(shop.for_a_person())) == ((0, 0) if undo else (1, 1))


# ---- what the model learns ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fate", "options", "first", "end"),
    [
        (slow(70), {}, "is still under way", "is done now. Do not repeat it."),
        (REQUEST_LOST, {"lookup": True}, "is still under way", "no effect of it stands. A new call is safe"),
        (REQUEST_LOST, {"lookup": True, "in_doubt": "undo"}, "It is not known", "no effect of it stands. A new"),
    ],
    ids=["kept", "absent", "checked"],
)
@scene
async def test_the_next_turn_tells_the_end_once(shop, fate, options, first, end):
    fence, send, alarms = await opened(shop, PostOffice(fate), max_timeout=30, **options)
    told = str(await shop.ask(fence, send, 7))
    assert first in told
    assert "be told" not in told
    assert "operator" not in told
    notes, bookmark = await news(fence)
    assert notes == []
    await asyncio.sleep(LONG_S)
    (note,), bookmark = await news(fence, bookmark)
    assert note.startswith("send(order=7)")
    assert end in note
    assert ((await news(fence, bookmark))[0], alarms) == ([], [])


@pytest.mark.parametrize(
    ("options", "step", "order", "may_call_again"),
    [
        ({}, 1, 7, False),
        ({}, 2, 7, False),
        ({"key": lambda args: args["order"]}, 2, 7, False),
        ({"in_doubt": "undo"}, 2, 7, False),
        ({}, 2, 8, True),
    ],
    ids=["repeated step", "equal call", "key", "checked", "another call"],
)
@scene
async def test_no_note_invites_the_model_to_repeat_a_call_that_it_has_made_again(
    shop, options, step, order, may_call_again
):
    office = PostOffice(REQUEST_LOST)
    fence, send, _ = await opened(shop, office, lookup=True, max_timeout=30, **options)
    await shop.ask(fence, send, 7, step=1)
    await asyncio.sleep(100)
    assert await shop.ask(fence, send, order, step=step) == f"mail {order}"
    (note,), _ = await news(fence)
    assert "no effect of it stands" in note
    assert ("A new call is safe" in note) == may_call_again


@pytest.mark.parametrize("why", ["it is rolled back", "its tries are refused"])
@scene
async def test_the_model_learns_once_that_a_call_under_way_needs_a_person_and_then_its_end(shop, why):
    is_rolled_back = why == "it is rolled back"
    office = PostOffice(slow(70)) if is_rolled_back else PostOffice(REQUEST_LOST, *[REFUSED] * 99, takes_keys=True)
    fence, send, alarms = await opened(shop, office, max_timeout=30)
    under_way = await shop.ask(fence, send, 7)
    assert under_way.is_under_way
    _, bookmark = await news(fence)
    if is_rolled_back:
        await fence.rollback("trip")
    await asyncio.sleep(LONG_S)
    (note,), bookmark = await news(fence, bookmark)
    assert "flagged for an operator" in note
    assert is_rolled_back or "RefusedError" in alarms[0].cause
    notes, bookmark = await news(fence, bookmark)
    assert notes == []
    async with shop.cluster.connect() as connection:
        assert [found async for found in Operator(connection, "support").keep(under_way.outcome.call_id)]
    (note,), _ = await news(fence, bookmark)
    assert "its effect stays" in note


@pytest.mark.parametrize(("closes", "end"), [("keep", "its effect stays"), ("no_effect", "no effect of it stands")])
@scene
async def test_the_next_turn_tells_what_a_person_has_decided(shop, closes, end):
    fence, send, _ = await opened(shop, PostOffice(answer_lost()), in_doubt="undo")
    call_id = (await shop.ask(fence, send, 7)).outcome.call_id
    await asyncio.sleep(LONG_S)
    notes, bookmark = await news(fence)
    assert notes == []
    async with shop.cluster.connect() as connection:
        assert [found async for found in getattr(Operator(connection, "support"), closes)(call_id)]
    (note,), _ = await news(fence, bookmark)
    assert end in note


@scene
async def test_a_shared_call_without_an_undo_is_told_as_done_despite_a_rollback(shop, monkeypatch):
    """The rollback sees the call under way, and releases its hold only after it has succeeded."""
    update = HoldsLedger.update

    async def update_late(*arguments):
        await asyncio.sleep(100)
        return await update(*arguments)

    monkeypatch.setattr(HoldsLedger, "update", update_late)
    office = PostOffice(slow(70), takes_keys=True)
    fence, send, _ = await opened(shop, office, max_timeout=30, key=lambda args: args["order"], share_result=True)
    assert (await shop.ask(fence, send, 7, conversation="first")).is_under_way
    assert (await shop.ask(fence, send, 7)).is_under_way
    await fence.rollback("first")
    await asyncio.sleep(LONG_S)
    notes, _ = await news(fence)
    assert office.counts == (1, 1)
    assert any("is done now" in note for note in notes)


@scene
async def test_a_call_without_a_conversation_promises_no_later_word(shop):
    _, send, _ = await opened(shop, PostOffice(slow(70)), max_timeout=30, key=lambda args: args["order"])
    with pytest.raises(NotDone) as raised:
        await send(7)
    assert "will be told" not in str(raised.value)
    await asyncio.sleep(20)
    assert await send(7) == MAIL


@scene
async def test_an_effect_that_lands_during_settle_is_undone_soon(shop):
    office = PostOffice(answer_lost(lands=30))
    fence, send, _ = await opened(shop, office, undo=True, lookup=True, in_doubt="undo", settle=300)
    await shop.ask(fence, send, 7)
    await asyncio.sleep(LONG_S)
    (undone_at,) = office.undos
    assert 30 <= undone_at <= 36


@scene
async def test_a_step_that_only_waits_for_the_undo_of_a_key_runs_it_anew_beside_another_call(shop):
    keyed = shop.tool(key=lambda args: args["row"], name="keyed", settle=0)
    add = shop.tool()
    fence = await shop.open(keyed, add)
    await shop.ask(fence, keyed, "visa", step=1)
    shop.undo_fails = lambda undo: now() < 3
    undoing = asyncio.create_task(fence.undo(shop.ids[0]))
    await asyncio.sleep(0.2)
    with fence.step("trip", step=2, tool_call_id="a"):
        assert await asyncio.gather(keyed("visa"), add("hotel")) == [1, 1]
    await undoing
    assert shop.changed == {"visa": 1, "hotel": 1}


# ---- options ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"undo": None, "in_doubt": "retry"}, 'write in_doubt="finish" or in_doubt="undo"'),
        ({"in_doubt": "finish"}, "undo=None"),
        ({"undo": None, "in_doubt": "finish", "timeout": 30, "max_timeout": 10}, "omit it"),
        ({"undo": None, "in_doubt": "finish", "idempotent": "no"}, "write idempotent=True or idempotent=False"),
        ({"undo": None, "in_doubt": "finish", "no_effect": Exception}, "List only the backend's refusals"),
        ({"undo": None, "in_doubt": "finish", "no_effect": (KeyError, TimeoutError)}, "TimeoutError"),
        ({"undo": None, "in_doubt": "finish", "no_effect": ConnectionError}, "ConnectionError"),
    ],
)
def test_wrong_options_are_refused_when_the_tool_is_declared(options, advice):
    with pytest.raises(UsageError, match=advice):
        fenced(**options)(lambda order: None)


@scene
async def test_a_wrong_on_cancel_is_refused(shop):
    fence, _ = await shop.replica()
    with pytest.raises(UsageError, match='"leave" or "undo"'), fence.step("a", step=1, tool_call_id="a", on_cancel="x"):
        pass
