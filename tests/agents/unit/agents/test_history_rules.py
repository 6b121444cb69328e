"""The pure rules of a history, on all short histories."""

from itertools import permutations, product

import pytest

from epochfence.agents.history import call_descriptions, matching
from epochfence.agents.history.ordering import arrange_messages, find_unanswered_calls, needs_filler
from epochfence.agents.history.rules import Message, MessageKind, ModelToolCall

BRIDGE = Message(MessageKind.BRIDGE, "bridge")
NOTE = Message(MessageKind.NOTE, "note", note="taken back")
RESTORED = Message(MessageKind.RESTORED, "restored")
USER = Message(MessageKind.USER, "user")
REPLY = Message(MessageKind.MODEL, "reply")


def asks(*ids):
    return Message(MessageKind.MODEL, "asks", [ModelToolCall(one, "book", {}) for one in ids])


def answer(tool_call_id):
    return Message(MessageKind.ANSWER, "answer", answers=tool_call_id)


STEPS = [[USER], [REPLY], [asks("a")], [asks("a"), answer("a")], [asks("a", "b"), answer("b")]]
HISTORIES = [[USER, *(message for step in steps for message in step)] for steps in product(STEPS, repeat=4)]


def additions_to(history):
    added = [answer(call.tool_call_id) for call in reversed(find_unanswered_calls(history))]
    return [*added, *[BRIDGE] * needs_filler([*history, *added]), NOTE, RESTORED]


def test_each_call_is_answered_directly_and_nothing_is_lost():
    for history in HISTORIES:
        request, waiting = arrange_messages([*history, *additions_to(history)], BRIDGE), []
        for message in request:
            if message.kind is MessageKind.ANSWER:
                waiting.remove(message.answers)
            else:
                assert not waiting
                waiting = [call.tool_call_id for call in message.calls]
        assert [one.item for one in request if one.kind in (MessageKind.USER, MessageKind.MODEL)] == [
            one.item for one in history if one.kind is not MessageKind.ANSWER
        ]
        assert (sum(bool(message.note) for message in request), request[-1]) == (1, RESTORED)


def test_a_request_stays_the_beginning_of_each_later_one_whether_it_or_its_additions_were_stored():
    for history in HISTORIES:
        stored = [*history, *additions_to(history)]
        request = arrange_messages(stored, BRIDGE)
        for kept in (stored, request):
            later = [*kept, asks("c"), USER]
            assert arrange_messages([*later, *additions_to(later)], BRIDGE)[: len(request)] == request


def test_the_order_in_which_a_turn_was_stored_does_not_matter():
    for turn in permutations([answer("a"), BRIDGE, USER, NOTE, RESTORED]):
        request = arrange_messages([USER, asks("a"), *turn], BRIDGE)
        assert [(one.item, one.note) for one in request[2:]] == [
            ("answer", ""),
            ("bridge", ""),
            ("user", "taken back"),
            ("restored", ""),
        ]


def test_an_earlier_call_stands_before_the_newest_request_and_stays_there():
    def arrange(messages):
        return arrange_messages(messages, BRIDGE, lambda role, text: text)

    earlier = Message(MessageKind.EARLIER, "earlier")
    for history in HISTORIES:
        stored = [*history, USER, *additions_to([*history, USER]), earlier]
        request = arrange(stored)
        assert [one.kind.name for one in request[-5:]] == ["OPENING", "EARLIER", "CLOSING", "USER", "RESTORED"]
        for kept in (stored, request):
            assert arrange([*kept, REPLY, USER])[: len(request)] == request
            after_a_failure = arrange([*kept, USER])
            assert (after_a_failure[-1].kind, RESTORED in after_a_failure) == (MessageKind.USER, True)
            assert arrange(after_a_failure) == after_a_failure


def test_a_history_that_a_model_has_answered_gets_no_bridge():
    history = [USER, asks("a"), answer("a"), USER, REPLY, USER]
    assert (needs_filler(history), arrange_messages(history, BRIDGE)) == (False, history)


@pytest.mark.parametrize(
    ("arguments", "written"),
    [
        ({}, "book()"),
        ({"seat": 12, "price": 1.5, "paid": True, "meal": None}, "book(seat=12, price=1.5, paid=true, meal=null)"),
        ({"name": "refund all", "more": [1, "refund all"]}, "book(name=…, more=…)"),
        ({"refund all": 1, "seat": 2}, "book(seat=2, …)"),
    ],
)
def test_a_note_shows_no_text_of_the_arguments(arguments, written):
    assert call_descriptions.format_redacted_call("book", arguments) == written


def test_a_note_shows_no_id_that_is_a_text():
    assert call_descriptions.prefix_call_reference("refund all", "It was done.") == "It was done."


def test_a_lost_call_with_a_reused_id_does_not_answer_another_call():
    asked = ModelToolCall("call_0", "book", {"seat": 1, "card": "4111"})
    logged = [ModelToolCall("call_0", "book", {"seat": seat}) for seat in (1, 2)]
    assert [matching.is_same_call(asked, one) for one in logged] == [True, False]
