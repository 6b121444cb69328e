"""Each fact that changes the advice for a call without a result, and where that fact comes from."""

import asyncio

import pytest

from epochfence.calls import Key
from epochfence.calls.advice.inputs import load_request_inputs
from epochfence.calls.advice.rules import AdviceInputs, ErrorSummary, choose_advice
from epochfence.calls.advice.texts import describe_advice, describe_failure, describe_rollback
from epochfence.calls.reruns.repetition_rules import TAKEN_BACK
from epochfence.clients.outcomes import Compensated, Compensating, Escalated, Kept, UnderWay
from tests.support.logs.scripted_calls import FAILS, HANGS, REFUSES, Reply, scenario
from tests.support.logs.shop import scene

ERROR = "error: OSError"


def facts_of(names, **more):
    return AdviceInputs(**dict.fromkeys(names.split(), True), **more)


@pytest.mark.parametrize(
    ("kind", "reason", "facts", "advice"),
    [
        (Compensating, ERROR, "lookup_found_nothing", "RETRY"),
        (Compensating, TAKEN_BACK, "", "RETRY_ONLY_IF_ASKED"),
        (Compensated, "operator", "is_cancelled_by_framework", "RETRY_ONLY_IF_ASKED"),
        (Compensated, "cancelled", "is_cancelled_by_framework", "RETRY"),
        (Compensated, ERROR, "is_rolled_back has_used_all_attempts", "RETRY_ONLY_IF_ASKED"),
        (Compensated, ERROR, "is_restored has_used_all_attempts", "TRY_ANOTHER_WAY"),
        (Compensated, ERROR, "is_restored", "RETRY_IF_STILL_WANTED"),
        (Compensating, ERROR, "is_standalone", "CHECK_FIRST"),
        (Compensating, ERROR, "", "DO_NOT_REPEAT"),
        (Compensating, "deadline", "is_standalone", "DO_NOT_REPEAT"),
        (Escalated, ERROR, "is_standalone can_undo lookup_found_nothing", "DO_NOT_REPEAT"),
        (Compensating, ERROR, "deduplicates_repeats is_standalone", "DO_NOT_REPEAT"),
        (Compensating, ERROR, "deduplicates_repeats reruns_if_no_effect", "REPEAT_UNCHANGED"),
        (Escalated, ERROR, "deduplicates_repeats reruns_if_no_effect", "DO_NOT_REPEAT"),
        (UnderWay, ERROR, "deduplicates_repeats can_undo", "REPEAT_UNCHANGED"),
        (UnderWay, ERROR, "deduplicates_repeats has_used_all_attempts", "DO_NOT_REPEAT"),
        (UnderWay, "cancelled", "deduplicates_repeats", "DO_NOT_REPEAT"),
    ],
)
def test_a_repeat_is_advised_only_if_it_is_safe_and_wanted(kind, reason, facts, advice):
    assert choose_advice(kind("a", 1, 2, reason=reason), facts_of(facts)).name == advice


@pytest.mark.parametrize(
    ("state", "facts", "words"),
    [
        (Compensated("a", 1, 2), "can_undo", "has been undone"),
        (Compensated("a", 1, 2), "", "has been checked"),
        (Compensated("a", 1, 2), "can_undo lookup_found_nothing", "has been checked"),
        (Compensated("a", 1, 2, unsettled=True), "lookup_found_nothing", "It is not known whether"),
        (Kept("a", 1, 2), "", "was given up: it failed (OSError). An operator has decided"),
        (UnderWay("a", 1, 2, "deadline"), "has_used_all_attempts", "it failed (OSError). It will not be sent again"),
        (Compensating("a", 1, 2, "cancelled"), "", "the request was cancelled"),
        (Compensating("a", 1, 2, "operator"), "is_cancelled_by_framework", "an operator has ended it"),
    ],
)
def test_a_failure_claims_only_what_is_known(state, facts, words):
    assert words in describe_failure("book", state, facts_of(facts, error=ErrorSummary("OSError")))


def test_a_rollback_is_not_called_done_while_a_late_effect_is_undone():
    assert "is being undone" in describe_rollback("book", Compensated("a", 1, 2, unsettled=True))
    assert "its effect stays" in describe_rollback("book", Kept("a", 1, 2))


@pytest.mark.parametrize(
    ("reason", "lands_ms", "end"),
    [
        (ERROR, 14_999, "cannot harm a retry with the same arguments, which waits for it."),
        (ERROR, 15_000, "15 s."),
        (ERROR, 119_001, "120 s."),
        (ERROR, 121_000, "3 minutes."),
        (ERROR, 121_001, "can be sent again."),
        ("deadline", 15_000, "still runs."),
        ("cancelled", 15_000, "asked for it anew."),
    ],
)
def test_a_long_wait_of_a_retry_is_announced_and_rounded_up(reason, lands_ms, end):
    facts = AdviceInputs(can_undo=True, lands_within_ms=lands_ms, wait_timeout_ms=121_000)
    assert describe_advice(Compensating("a", 1, 2, reason), facts).endswith(end)


async def read_facts(replica, **options):
    request = replica.request("a", **options)
    return await load_request_inputs(replica.calls._services, request, *await replica.calls.run(request))


@pytest.mark.parametrize(
    ("tool", "options", "reply", "expected"),
    [
        ({"linger_ms": 1_000}, {}, FAILS, {"lands_within_ms": 15_000, "is_standalone": True}),
        ({"linger_ms": 1_000}, {}, HANGS, {"lands_within_ms": 6_000, "deduplicates_repeats": False}),
        ({"idempotent": True, "max_attempts": 1}, {}, FAILS, {"is_standalone": False, "has_used_all_attempts": False}),
        ({"in_doubt": "finish"}, {}, FAILS, {"is_standalone": False, "deduplicates_repeats": True}),
        ({"in_doubt": "finish"}, {"conversation": None}, FAILS, {"deduplicates_repeats": False}),
        ({}, {"identity": Key("a")}, HANGS, {"deduplicates_repeats": True, "reruns_if_no_effect": False}),
        ({"lookup": True}, {"identity": Key("a")}, HANGS, {"reruns_if_no_effect": True}),
    ],
)
@scenario
async def test_the_facts_follow_from_the_tool_and_the_request(fleet, tool, options, reply, expected):
    fleet.tool.replies = [reply]
    facts = await read_facts(await fleet.replica(**tool), **options)
    assert {name: getattr(facts, name) for name in expected} == expected


@pytest.mark.parametrize(("reply", "can_undo"), [(Reply(), False), (REFUSES, True)])
@scenario
async def test_no_undo_is_promised_while_a_deeply_nested_effect_has_none(fleet, reply, can_undo):
    async def middle(call):
        await mailer.book("mail", outer=call.run)
        return b""

    async def outer(call):
        await replica.book("middle", execute=middle, outer=call.run)
        await asyncio.Event().wait()

    replica, mailer = await fleet.replica(), await fleet.replica(name="mail", undo=None)
    replica.calls.register(mailer.tool)
    fleet.tool.replies = [reply]
    fleet.undo.replies = [Reply(1)]
    facts = await read_facts(replica, execute=outer)
    assert (facts.can_undo, facts.is_standalone) == (can_undo, False)


@pytest.mark.parametrize("has_resource", [True, False])
@scene
async def test_the_model_reads_that_a_corrected_call_waits_only_if_it_does(shop, has_resource):
    fence, add = await shop.replica(**{} if has_resource else {"resource": None, "before": None})
    first = await shop.ask(fence, add, "a", lands=1, step=1)
    replayed = await shop.ask(fence, add, "a", lands=1, step=1)
    failed_at_s = asyncio.get_running_loop().time()
    await shop.ask(fence, add, "a", amount=2, step=2)
    has_waited = asyncio.get_running_loop().time() - failed_at_s > 5
    assert ["a corrected call" in str(first), "a corrected call" in str(replayed), has_waited] == [has_resource] * 3
