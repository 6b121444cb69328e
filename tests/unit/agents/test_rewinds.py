"""A rewind undoes the calls after its history, or nothing. tests/system/test_seeded_rewinds.py has more seeds."""

from contextlib import suppress

import pytest

from epochfence.agents import Fence, fenced
from epochfence.agents.loop import ToolLoop
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.support.frameworks import require, rewinds
from tests.support.frameworks.conversation import Seats, books
from tests.support.logs.shop import scene

CHAT = rewinds.Loop()
DONE = CHAT.text("assistant", "done")


def user(text):
    return CHAT.text("user", text)


async def turn(fence, book, history, request, *seats):
    return await CHAT.turn(fence, book, rewinds.Replies([books(n, "order") for n in seats], "done"), history, request)


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("framework", rewinds.IN_THIS_ENVIRONMENT)
def test_a_rewind_leaves_the_kept_effects_or_refuses(framework, seed):
    require(framework)
    rewinds.play(rewinds.IN_THIS_ENVIRONMENT[framework], seed)


@pytest.mark.parametrize(
    "history",
    [[user("a summary"), DONE], [user("a summary")], [DONE], [user("two")], [user("one"), DONE, user("2"), DONE]],
)
@scene
async def test_a_history_that_the_log_does_not_show_is_refused_with_advice_that_works(shop, history):
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    whole = []
    for seat, request in enumerate(["one", "two", "three"], start=1):
        whole = await turn(fence, book, whole, request, seat)
    with pytest.raises(UsageError, match=r"Nothing was undone.*fence.rollback\(conversation, after=call_id\)"):
        await CHAT.rewind(fence, history)
    assert seats.taken == [1, 2, 3]
    await fence.rollback("chat", after=(await fence.calls_of("chat"))[1].call_id)
    assert seats.taken == [1, 2]


@pytest.mark.parametrize("logs_ends", [True, False])
@pytest.mark.parametrize(
    ("kept", "left"), [(0, []), (1, []), (2, []), (3, []), (4, [1]), (5, [1]), (7, [1, 2]), (9, [1, 2]), (10, [1, 2])]
)
@scene
async def test_a_full_history_may_be_cut_anywhere(shop, monkeypatch, logs_ends, kept, left):
    if not logs_ends:
        monkeypatch.setattr(ToolLoop, "end_turn", ToolLoop.restore)
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    whole = await turn(fence, book, [CHAT.text("system", "You book seats.")], "two seats", 1, 2)
    whole = await turn(fence, book, whole, "thanks")
    whole = await turn(fence, book, whole, "another", 3)
    await CHAT.rewind(fence, whole[:kept])
    assert seats.taken == left


@scene
async def test_a_window_that_reads_like_several_turns_is_refused(shop):
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    window = []
    for seat in (1, 2, 3):
        await turn(fence, book, window, "yes", seat)
        window = [user("yes"), DONE]
    with pytest.raises(UsageError, match="Nothing was undone"):
        await CHAT.rewind(fence, window)
    assert seats.taken == [1, 2, 3]


@scene
async def test_a_call_without_an_answer_stays_if_the_user_has_written_since(shop):
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    stopped = (await turn(fence, book, [], "one", 1))[:2]
    await turn(fence, book, stopped, "two", 2)
    await CHAT.rewind(fence, [*stopped, user("two")])
    assert seats.taken == [1]


def test_a_blocking_rewind_refuses_too_and_reads_the_messages_as_they_are_now():
    held = set()

    @fenced(undo=lambda undo: held.discard(undo.args["seat"]))
    def book(seat: int) -> None:
        held.add(seat)

    with Fence.start([book], connection=MemoryCluster().connect()) as fence:
        messages = [user("At noon: one")]
        loop = ToolLoop(fence, "chat", messages, [book])
        loop.call_blocking("book", {"seat": 1}, response_id="r", tool_call_id="a")
        loop.restore_blocking()
        messages[:] = [user("one"), DONE]
        with pytest.raises(UsageError, match="Nothing was undone"):
            loop.rewind_blocking()
        assert held == {1}
        messages.clear()
        loop.rewind_blocking()
        assert not held


@pytest.mark.parametrize("reply", ["done", None])
@scene
async def test_a_summary_in_the_instructions_is_not_taken_for_the_beginning(shop, reply):
    """github.com/cline/cline/pull/12691, and with a stopped turn github.com/blueberrycongee/wuu/pull/120"""
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    await turn(fence, book, [], "one", 1)
    summary = [CHAT.text("system", "The user has seat 1.")]
    with suppress(rewinds.StoppedError):
        await CHAT.turn(fence, book, rewinds.Replies([books(2, "order")], reply), summary, "two")
    with pytest.raises(UsageError, match="Nothing was undone"):
        await CHAT.rewind(fence, summary)
    assert seats.taken == [1, 2]


@scene
async def test_a_message_that_is_repeated_after_a_summary_and_stored_in_another_form_is_placed(shop):
    """github.com/romp-on/romp/pull/176 and github.com/apache/skywalking-horizon-ui/pull/166"""
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    await turn(fence, book, [], "again", 1)
    texts = [user("a summary"), DONE]
    for seat in (2, 3):
        await turn(fence, book, texts, [{"type": "text", "text": "again"}], seat)
        texts += [user("again"), DONE]
    await CHAT.rewind(fence, texts[:-2])
    assert seats.taken == [1, 2]
