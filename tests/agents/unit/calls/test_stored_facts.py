"""The facts that a call leaves in the log for other replicas, and which of them a later writer may replace."""

import asyncio

import pytest

from epochfence.calls import Key, ledgers, undo_refusals
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.keys import used_keys
from epochfence.calls.keys.identity import advance_newest_run, build_run_id
from epochfence.calls.keys.key_conflicts import KeyConflict, KeyConflictError, describe_conflict, find_differing_keys
from epochfence.calls.labels import belongs_to_agent
from epochfence.calls.ledgers import CallRequested, InterimReported, TurnMark, UndoLeaseEntry
from epochfence.calls.recovery.open_calls import compute_target
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import (
    Committed,
    Compensating,
    Escalated,
    Kept,
)
from epochfence.conventions.relations import KEY_LABEL, KEY_RUN_LABEL, PARENT_LABEL
from epochfence.protocol.vocabulary import MIN_ARCHIVE_AGE_MS, RETAIN_UNTIL_ARCHIVED_MS
from epochfence.wire.call_names import CallRef
from tests.support.logs.raw_ledgers import raw_ledger
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    Reply,
    play,
    scenario,
    to_ledger,
)

FIRST, SECOND, THIRD = (CallRef("a", number) for number in (1, 2, 3))


@scenario
async def test_a_refusal_holds_up_to_its_epoch_and_only_a_later_one_replaces_it(fleet):
    log = (await fleet.replica()).calls.log
    for epoch, reason in [(2, "old"), (3, "new"), (3, "again"), (2, "stale")]:
        await undo_refusals.record_reason(log, FIRST, epoch, reason)
    assert [await undo_refusals.fetch_reason(log, Escalated(*FIRST, epoch)) for epoch in (2, 3, 4)] == [
        "new",
        "new",
        None,
    ]
    await log.ledger(ledgers.undo_leases(FIRST)).append(UndoLeaseEntry(refusal_reason="of an older release"))
    assert await undo_refusals.fetch_reason(log, Escalated(*FIRST, 9)) == "of an older release"


@scenario
async def test_a_refusal_keeps_the_lease_that_overtakes_it(fleet):
    replica = await fleet.replica()
    leases = replica.calls.log.ledger(ledgers.undo_leases(FIRST))
    replica.delay(to_ledger(ledgers.undo_leases(FIRST).name), 2)
    refusing = asyncio.create_task(undo_refusals.record_reason(replica.calls.log, FIRST, 2, "shipped"))
    await asyncio.sleep(1)
    await leases.append(UndoLeaseEntry("key", lease_until_ms=7))
    await refusing
    assert await leases.fetch_newest_entry() == UndoLeaseEntry(
        "key", lease_until_ms=7, refusal_reason="shipped", refused_epoch=2
    )


@pytest.mark.parametrize("refused", [FIRST, SECOND])
@scenario
async def test_only_the_call_that_has_used_a_key_withdraws_that_use(fleet, refused):
    log = (await fleet.replica()).calls.log
    may_start = [await used_keys.try_record_start(log, call) for call in (FIRST, FIRST, SECOND, SECOND)]
    assert may_start == [True, True, False, False]
    await used_keys.record_no_effect(log, refused)
    assert await used_keys.try_record_start(log, THIRD) == (refused == FIRST)


@scenario
async def test_a_key_that_an_older_release_has_passed_on_is_refused(fleet):
    replica = await fleet.replica()
    await advance_newest_run(replica.calls.log, "a", 1)
    await replica.calls.log.ledger(ledgers.key_use(build_run_id("a", 1))).append(ledgers.KeyUse(None, "a"))
    with pytest.raises(KeyConflictError, match="too old"):
        await replica.book("a", identity=Key("a"))
    assert fleet.seats == []


@scenario
async def test_a_key_that_has_moved_on_is_not_refused_for_its_first_run(fleet):
    replica = await fleet.replica()
    await used_keys.try_record_start(replica.calls.log, CallRef("a", 10_000))
    await advance_newest_run(replica.calls.log, "a", 1)
    outcome = await replica.book("a", identity=Key("a"))
    opening = await replica.calls.log.fetch_tool_call(*to_call_ref(outcome))
    assert (opening.idempotency_key, opening.labels[KEY_LABEL], opening.labels[KEY_RUN_LABEL]) == (
        build_run_id("a", 1),
        "a",
        "1",
    )


@scenario
async def test_a_takeover_records_the_use_of_a_key_for_its_dead_opener(fleet):
    doomed, replica = [await fleet.replica(idempotent=True, in_doubt="finish") for _ in range(2)]
    doomed.delay(to_ledger(ledgers.key_use("a").name), 100)
    await doomed.start("a", identity=Key("a"))
    await doomed.crash()
    await replica.book("a", identity=Key("a"))
    assert fleet.seats == ["a"]
    assert await used_keys.has_earlier_effect(replica.calls.log, CallRef("a", 10_000))


@pytest.mark.parametrize(
    ("retention_ms", "remembered_ms", "forgets"),
    [(60_000, 60_000, True), (RETAIN_UNTIL_ARCHIVED_MS, MIN_ARCHIVE_AGE_MS, False)],
)
def test_the_memory_of_the_log_is_trusted_only_after_it_has_named_its_retention(retention_ms, remembered_ms, forgets):
    async def check(fleet):
        log = (await fleet.replica()).calls.log
        assert not log.is_within_retention(log.now_ms())
        await raw_ledger(log, "any").fetch_head()
        oldest_ms = log.now_ms() - remembered_ms
        assert [log.is_within_retention(at_ms) for at_ms in (None, oldest_ms, oldest_ms + 1)] == [False, False, True]
        assert (log.info.is_expiry_expected, log.info.open_call_keep_ms > 0) == (forgets, forgets)

    play(check, retention_ms=retention_ms)


@scenario(retention_ms=60_000)
async def test_a_conversation_is_kept_although_the_log_was_not_expected_to_forget(fleet):
    replica = await fleet.replica()
    replica.connection.forgets_by_default = False
    conversation = ledgers.conversation("trip")
    ledger = replica.calls.log.ledger(conversation)
    await ledger.append(TurnMark("a", ""))
    await asyncio.sleep(conversation.min_keep_ms / 1000)
    await replica.calls.log.fetch_state("other")
    assert await ledger.fetch_newest_entry() == TurnMark("a", "")


@scenario(retention_ms=60_000)
async def test_each_use_of_a_key_renews_the_number_of_its_newest_run(fleet):
    log = (await fleet.replica()).calls.log
    await advance_newest_run(log, "a", 2)
    for _ in range(2):
        await asyncio.sleep(399 * 24 * 3600)
        await log.fetch_state("other")
        assert await advance_newest_run(log, "a", 1) == 2


@scenario
async def test_the_inner_call_of_a_continued_run_names_the_run_that_has_asked(fleet):
    async def execute(call):
        await replica.book("inner", outer=call.run, note={"inside": 1})
        return b""

    replica = await fleet.replica()
    fleet.tool.replies = [Reply(error=lambda: NoEffect(b'{"asks":1}'), lands=None), FAILS]
    await replica.book("a")
    await replica.book("a", execute=execute)
    ledger = replica.calls.log.ledger(ledgers.conversation("trip"))
    assert [one.entry for one in await ledger.read_records(await ledger.fetch_head(), 3)] == [
        CallRequested(build_run_id("a", 1), "book", "", rerun_of="a"),
        CallRequested("inner", "book", "", "a", metadata={"inside": 1}),
        InterimReported("inner", "book", "", "a", {"inside": 1}, says_not_done=True),
    ]
    assert (await replica.calls.calls_of("trip"))[-1].call.labels[PARENT_LABEL] == "a"


@pytest.mark.parametrize("keyed", [True, False])
@scenario
async def test_a_call_that_follows_an_undo_is_entered_for_later_undos(fleet, keyed):
    replica = await fleet.replica()
    fleet.tool.replies = [FAILS]
    await replica.book("a", identity=Key("a"))
    outcome = await replica.book("a", identity=Key("a" if keyed else "b"))
    ledger = replica.calls.log.ledger(ledgers.equal_calls(*compute_target(replica.tool, b"a")))
    assert await ledger.fetch_newest_entry() == ledgers.EqualCall(outcome.call_id)


@pytest.mark.parametrize(
    ("earlier", "is_rollback_pending", "words"),
    [
        (Kept(*FIRST, 2), False, "its effect stands"),
        (Escalated(*FIRST, 2), False, "took effect"),
        (Committed(*FIRST, 1, b""), True, "being rolled back"),
        (Compensating(*FIRST, 2), False, "is not over"),
    ],
)
def test_a_conflict_names_the_state_of_the_earlier_call(earlier, is_rollback_pending, words):
    assert words in describe_conflict(KeyConflict("a", ["seat"]), earlier, is_rollback_pending=is_rollback_pending)


def test_a_value_that_either_call_lacks_differs_unless_it_is_null():
    assert find_differing_keys({"b": 0, "c": None, "d": 1}, {"a": 1, "d": 1}) == ["a", "b"]


@pytest.mark.parametrize("agent", ["", "shop/", "bank/"])
def test_a_tool_belongs_to_one_agent(agent):
    assert [tool for tool in ("book", "shop/book", "bank/book") if belongs_to_agent(tool, agent)] == [agent + "book"]


@scenario
async def test_the_next_start_reads_from_the_oldest_unfinished_call(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(), HANGS, HANGS]
    for seat in "abc":
        await replica.start(seat)
    _, offset = replica.calls.unfinished.calls["b"].first_position
    held = [replica.calls.recovery.hold_back_positions(positions) for positions in ({}, {0: 0}, {0: 999, 1: 5})]
    assert held == [{0: offset}, {0: 0}, {0: offset, 1: 5}]
