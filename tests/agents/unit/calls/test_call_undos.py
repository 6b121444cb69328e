"""Settling, resources, lookups, heartbeats and inner calls: the world is compared with what the caller was told."""

import asyncio

import pytest

from epochfence.agents import NotDone, fenced, this_call
from epochfence.errors import UsageError
from tests.support.logs.shop import scene
from tests.support.tool_defaults import fenced_with_defaults

NO_RESOURCE = {"resource": None, "before": None}


def now():
    return asyncio.get_running_loop().time()


# ---- settle ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("timeout", "settle", "lands"), [(3, 5, 0), (3, 5, 2), (3, 5, 7.9), (30, 10, 39), (3, 600, 599), (3, 3600, 3599)]
)
@scene
async def test_a_request_that_lands_after_its_tool_has_raised_is_undone(shop, timeout, settle, lands):
    fence, add = await shop.replica(timeout=timeout, settle=settle)
    assert "is being undone" in str(await shop.ask(fence, add, "a", lands=lands, step=1))
    await asyncio.sleep(timeout + settle - 0.05)
    assert "is being undone" in str(await shop.ask(fence, add, "a", lands=lands, step=1))
    await asyncio.sleep(1)
    assert "has been undone" in str(await shop.ask(fence, add, "a", lands=lands, step=1))
    assert (shop.changed, shop.started) == ({}, ["a"])
    assert "ESCALATE" not in {found.decision.verdict for found in shop.cluster.decisions()}


@scene
async def test_a_late_effect_is_gone_after_settle_also_if_the_timeout_is_long(shop):
    fence, add = await shop.replica(timeout=300, settle=5)
    await shop.ask(fence, add, "a", lands=4)
    await asyncio.sleep(6)
    assert shop.changed == {}


@scene
async def test_a_fence_that_closes_waits_for_the_last_undo(shop):
    fence, add = await shop.replica()
    await shop.ask(fence, add, "a", lands=6)
    await shop.stack.aclose()
    await asyncio.sleep(60)
    assert shop.changed == {}


@scene
async def test_the_next_start_runs_a_last_undo_that_was_too_far_away(shop, caplog):
    fence, add = await shop.replica(settle=3600)
    await shop.ask(fence, add, "a", lands=600)
    await shop.stack.aclose()
    assert now() < 5
    assert "closes before the last undo" in caplog.text
    await asyncio.sleep(4000)
    await shop.replica(settle=3600)
    await shop.stack.aclose()
    assert shop.changed == {}


@pytest.mark.parametrize("takes", [4, 60])
@pytest.mark.parametrize("replicas", [1, 2])
@scene
async def test_without_a_resource_the_undo_of_a_late_call_never_removes_its_retry(shop, takes, replicas):
    held, delays = set(), [takes, 0]

    def booking():
        @fenced(undo=lambda undo: held.discard(undo.args["seat"]), timeout=1, settle=5, deferred=True)
        async def book(seat: int) -> str:
            held.add(seat)
            await asyncio.sleep(delays.pop(0))
            return "yours"

        return book

    books = [booking() for _ in range(replicas)]
    fences = [await shop.open(book) for book in books]
    assert isinstance(await shop.ask(fences[0], books[0], 12), NotDone)
    assert await shop.ask(fences[-1], books[-1], 12) == "yours"
    await asyncio.sleep(600)
    assert held == {12}
    assert bool(shop.for_a_person()) == (replicas == 2 and takes == 60)  # the other cannot know that it still runs


@scene
async def test_a_retry_waits_for_the_call_of_a_replica_that_has_died(shop):
    held = set()

    def booking(hangs):
        @fenced(undo=lambda undo: held.discard(undo.args["seat"]), timeout=5, settle=1, deferred=True)
        async def book(seat: int) -> str:
            held.add(seat)
            await asyncio.sleep(10_000 if hangs else 0)
            return "yours"

        return book

    dies, lives = booking(hangs=True), booking(hangs=False)
    (first, kill), second = await shop.mortal(dies), await shop.open(lives)
    lost = asyncio.create_task(shop.ask(first, dies, 12))
    await asyncio.sleep(1)
    kill()
    assert await shop.ask(second, lives, 12) == "yours"
    assert 5 < now() < 15  # within ten seconds after the deadline
    await asyncio.sleep(600)
    assert held == {12}
    await asyncio.gather(lost, return_exceptions=True)


@scene
async def test_a_late_no_effect_ends_the_wait(shop):
    @fenced(undo=lambda undo: None, timeout=1, settle=3600, deferred=True, no_effect=KeyError)
    async def buy() -> None:
        await asyncio.sleep(2)
        raise KeyError

    await shop.ask(await shop.open(buy), buy)
    await asyncio.sleep(5)
    assert list(shop.states().values()) == ["undone"]


@pytest.mark.parametrize("takes", [0.1, 200])
@pytest.mark.parametrize("replicas", [1, 2])
@scene
async def test_an_undo_outlasts_an_outage_and_a_person_is_told_meanwhile(shop, replicas, takes):
    told, tries = [], []
    shop.undo_fails = lambda undo: tries.append(now()) or now() < 7200
    add = shop.tool(no_effect=())
    fence = await shop.open(add, on_attention=told.append)
    for _ in range(replicas - 1):
        await shop.replica()
    await shop.ask(fence, add, "a", **({"lands": 0} if takes < 1 else {"takes": takes}))
    await asyncio.sleep(7100)
    assert (shop.changed, len(shop.for_a_person()), bool(told)) == ({"a": 1}, 1, True)
    assert len(tries) < 50 * replicas
    await asyncio.sleep(600)
    assert (shop.changed, list(shop.states().values())) == ({}, ["undone"])


@scene
async def test_a_later_start_goes_on_trying_an_undo_that_has_used_up_its_epochs(shop):
    shop.undo_fails = lambda undo: True
    fence, add = await shop.replica()
    await shop.ask(fence, add, "a", lands=0)
    await asyncio.sleep(600)
    await shop.stack.aclose()
    shop.undo_fails = lambda undo: False
    await shop.replica()
    await shop.stack.aclose()
    assert shop.changed == {}


# ---- resources -------------------------------------------------------------------------------------------------------


@scene
async def test_calls_on_one_resource_run_one_after_another_in_all_replicas(shop):
    replicas = [await shop.replica(), await shop.replica()]
    asked = [shop.ask(*replicas[n % 2], "a", amount=2**n, takes=4 if n % 5 == 2 else 2) for n in range(12)]
    told = await asyncio.gather(*asked)
    await asyncio.sleep(60)
    assert [n for n, one in enumerate(told) if isinstance(one, NotDone)] == [2, 7]  # waiting is not part of the timeout
    assert shop.rows["a"] == 2**12 - 1 - 2**2 - 2**7
    assert shop.for_a_person() == []


@scene
async def test_calls_on_crossed_resources_do_not_block_each_other(shop):
    running = []

    def moving():
        @fenced(undo=lambda undo: None, resource=lambda args: list(args["rows"]))
        async def move(rows: str, number: int) -> int:
            running.append(number)
            await asyncio.sleep(0.1)
            assert running.pop() == number
            return len(running)

        return move

    moves = [moving(), moving()]
    fences = [await shop.open(move) for move in moves]
    asked = [shop.ask(fences[n % 2], moves[n % 2], "ab" if n % 3 else "ba", n) for n in range(20)]
    assert await asyncio.gather(*asked) == [0] * 20


@scene
async def test_after_a_bounded_wait_a_call_ends_without_an_effect_and_a_repeated_call_does_not_wait(shop):
    fence, add = await shop.replica(settle=3600)
    assert await shop.ask(fence, add, "a", step="first") == 1
    await shop.ask(fence, add, "a", lands=0)
    assert await shop.ask(fence, add, "a", step="first") == 1
    assert now() < 1
    busy = await shop.ask(fence, add, "a", amount=10)
    assert (busy.is_without_effect, "not over yet" in str(busy), len(shop.started)) == (True, True, 2)
    assert await shop.ask(fence, add, "b") == 1


@scene
async def test_an_old_state_is_not_written_over_a_later_call(shop):
    fence, add = await shop.replica()
    assert isinstance(await shop.ask(fence, add, "a", takes=60, step="late"), NotDone)
    assert await shop.ask(fence, add, "a", amount=10) == 10
    await asyncio.sleep(600)
    assert (shop.rows["a"], len(shop.for_a_person())) == (11, 1)
    assert "flagged for an operator" in str(await shop.ask(fence, add, "a", takes=60, step="late"))


@scene
async def test_another_replica_has_the_old_state_after_a_crash(shop):
    shop.rows["a"] = 7
    add = shop.tool()
    fence, kill = await shop.mortal(add)
    lost = asyncio.create_task(shop.ask(fence, add, "a", takes=2))
    await asyncio.sleep(1)
    kill()
    await asyncio.sleep(3600)
    assert shop.rows["a"] == 8
    await shop.replica()
    await shop.stack.aclose()
    assert shop.rows["a"] == 7
    await asyncio.gather(lost, return_exceptions=True)


@pytest.mark.parametrize("option", ["before", "resource", "labels"])
@scene
async def test_an_option_that_raises_ends_the_call_without_an_effect(shop, option):
    fence, add = await shop.replica(**{option: lambda args: args["missing"]})
    told = await shop.ask(fence, add, "a")
    assert (told.is_without_effect, f"{option}= failed (KeyError)" in str(told), shop.started) == (True, True, [])


@scene
async def test_a_call_whose_before_is_too_slow_neither_starts_nor_is_undone(shop):
    async def slow(args):
        await asyncio.sleep(5)

    fence, add = await shop.replica(before=slow)
    assert isinstance(await shop.ask(fence, add, "a"), NotDone)
    await asyncio.sleep(60)
    assert (shop.started, shop.undone, shop.for_a_person()) == ([], [], [])


@scene
async def test_a_call_without_an_undo_frees_its_resource_when_it_has_settled(shop):
    fence, add = await shop.replica(undo=None)
    await shop.ask(fence, add, "a", lands=7)
    assert await shop.ask(fence, add, "a", amount=10) == 11
    assert 8 <= now() < 10


def test_options_that_cannot_work_are_refused_by_name():
    def generator(undo):
        yield

    async def coroutine(args): ...

    for options, why in [
        ({"before": print}, "needs resource"),
        ({"undo": generator}, "generator"),
        ({"lookup": lambda: None}, "one argument"),
        ({"key": coroutine}, "plain function"),
        ({"settle": -1}, "settle"),
        ({"timeout": float("nan")}, "timeout"),
        ({"unlogged": "card"}, "no such parameter"),
    ]:
        with pytest.raises(UsageError, match=why):
            fenced_with_defaults(**{"undo": None} | options)(coroutine)


# ---- lookup and heartbeats -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("lands", "is_found"), [(0, True), (2, True), (4, False)])
@scene
async def test_an_answer_that_a_lookup_finds_before_the_deadline_commits_the_call(shop, lands, is_found):
    fence, add = await shop.replica(lookup=lambda undo: shop.rows[undo.args["row"]] or None)
    told = await shop.ask(fence, add, "a", lands=lands)
    await asyncio.sleep(60)
    assert (told == 1, shop.changed) == (is_found, {"a": 1} if is_found else {})


@pytest.mark.parametrize(("lands", "needs_a_person"), [(6, True), (10_000, False)])
@scene
async def test_a_call_without_an_undo_that_a_lookup_does_not_find_needs_no_person(shop, lands, needs_a_person):
    fence, add = await shop.replica(undo=None, lookup=lambda undo: shop.rows[undo.args["row"]] or None)
    assert isinstance(await shop.ask(fence, add, "a", lands=lands), NotDone)
    await asyncio.sleep(600)
    assert bool(shop.for_a_person()) == needs_a_person


@scene
async def test_a_repeated_call_looks_up_the_answer_of_a_process_that_has_died(shop):
    options = {"timeout": 30, "lookup": lambda undo: shop.rows[undo.args["row"]] or None}
    add = shop.tool(**options)
    fence, kill = await shop.mortal(add)
    lost = asyncio.create_task(shop.ask(fence, add, "a", takes=2, step=1))
    await asyncio.sleep(1)
    kill()
    assert await shop.ask(*await shop.replica(**options), "a", takes=2, step=1) == 1
    await asyncio.sleep(600)
    assert (shop.changed, shop.started) == ({"a": 1}, ["a"])
    await asyncio.gather(lost, return_exceptions=True)


@pytest.mark.parametrize(("beats", "then_s", "ends_s"), [(20, 0, 40), (5, 100, 13), (100, 0, 60)])
@scene
async def test_heartbeats_move_the_deadline_up_to_a_maximum_also_for_other_replicas(shop, beats, then_s, ends_s):
    def exporting():
        @fenced(undo=lambda undo: None, timeout=3, max_timeout=60)
        async def export() -> str:
            for _ in range(beats):
                await asyncio.sleep(2)
                this_call().heartbeat()
            await asyncio.sleep(then_s)
            return "done"

        return export

    await shop.open(exporting())
    told = await shop.ask(await shop.open(export := exporting()), export)
    assert (told == "done", round(now())) == (beats == 20, ends_s)


@scene
async def test_the_call_of_a_dead_replica_ends_soon_after_its_last_heartbeat(shop):
    undone, clock = [], asyncio.get_running_loop().time

    def exporting():
        @fenced(undo=lambda undo: undone.append(clock()), timeout=3, max_timeout=3600)
        async def export() -> None:
            for _ in range(50):
                await asyncio.sleep(1)
                this_call().heartbeat()

        return export

    await shop.open(exporting())
    fence, kill = await shop.mortal(export := exporting())
    lost = asyncio.create_task(shop.ask(fence, export))
    await asyncio.sleep(20.5)
    kill()
    await asyncio.sleep(100)
    assert 23 < undone[0] < 33
    await asyncio.gather(lost, return_exceptions=True)


# ---- inner calls -----------------------------------------------------------------------------------------------------


def trip_of(add, **options):
    @fenced_with_defaults(**{"undo": lambda undo: None, "timeout": 5, "settle": 1, "no_effect": KeyError} | options)
    async def trip(rows: str, then: str = "") -> list[int]:
        done = []
        for row in rows:
            done.append(await (asyncio.sleep(10) if row == " " else add(row)))
        if then:
            raise {"no effect": KeyError, "error": OSError}[then]
        return done

    return trip


@pytest.mark.parametrize(("rows", "then"), [("aba c", ""), ("aba", "error"), ("aba", "no effect")])
@scene
async def test_a_call_that_does_not_succeed_takes_its_inner_calls_along_newest_first(shop, rows, then):
    trip = trip_of(add := shop.tool(settle=0))
    fence = await shop.open(trip, add)
    with pytest.raises((NotDone, KeyError)), fence.step("trip", step=1, tool_call_id="a"):
        await trip(rows, then)
    await asyncio.sleep(60)
    assert (shop.started, shop.undone, shop.changed, shop.for_a_person()) == (list("aba"), list("aba"), {}, [])


@scene
async def test_an_inner_call_may_use_the_resource_of_its_outer_call_and_others_wait(shop):
    trip = trip_of(add := shop.tool(), resource=lambda args: "a")
    fence = await shop.open(trip, add)
    outer = asyncio.create_task(shop.ask(fence, trip, "aa", "error"))
    await asyncio.sleep(0.05)
    assert await shop.ask(fence, add, "a", amount=10) == 10
    assert isinstance(await outer, NotDone)
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({"a": 10}, [])


@scene
async def test_no_text_says_undone_while_an_inner_call_without_an_undo_stands(shop):
    trip = trip_of(add := shop.tool(undo=None))
    fence = await shop.open(trip, add)
    await shop.ask(fence, trip, "a", "error", step=1)
    await asyncio.sleep(60)
    assert "flagged for an operator" in str(await shop.ask(fence, trip, "a", "error", step=1))
    assert shop.for_a_person() == ["step/trip/1/a/0"]


@scene
async def test_an_undo_that_hangs_is_tried_again(shop):
    tries = []

    async def hangs_once(undo):
        tries.append(now())
        await asyncio.sleep(10**6 if len(tries) == 1 else 0)

    fence, add = await shop.replica(undo=hangs_once)
    await shop.ask(fence, add, "a")
    assert (len((await fence.rollback("trip")).undone), len(tries)) == (1, 2)
    assert now() < 200


@scene
async def test_a_refusal_that_a_lookup_finds_is_no_effect(shop):
    fence, add = await shop.replica(lookup=lambda undo: -1, refused=lambda answer: answer < 0)
    assert await shop.ask(fence, add, "a", lands=10**6) == -1
    assert (await fence.rollback("trip")).undone == shop.undone == []


@scene
async def test_a_start_that_reads_older_equal_calls_out_of_order_still_undoes_a_dead_replicas_call(shop):
    held = set()

    def booking(hangs):
        @fenced(undo=lambda undo: held.discard(undo.key), timeout=1, settle=1, deferred=True)
        async def book(seat: int) -> None:
            held.add(this_call().idempotency_key)
            await asyncio.sleep(10**6 if hangs else 0)

        return book

    for number in range(8):  # a start reads one partition after another
        await shop.ask(await shop.open(book := booking(hangs=False)), book, 12)
        fence, kill = await shop.mortal(dies := booking(hangs=True))
        lost = asyncio.create_task(shop.ask(fence, dies, 12))
        await asyncio.sleep(0.5)
        kill()
        await asyncio.gather(lost, return_exceptions=True)
        await shop.stack.aclose()
        await asyncio.sleep(60)
        await shop.open(booking(hangs=False))
        await asyncio.sleep(60)
        await shop.stack.aclose()
        assert (len(held), shop.for_a_person()) == (number + 1, [])
