"""Explores the rules of `text_turns`: every short chat, with a crash at each point of each turn."""

from dataclasses import dataclass, replace
from itertools import product

import pytest

from epochfence.agents.adapter import turn_of
from epochfence.agents.history import text_turns as turns
from epochfence.agents.history.rules import ContentReader, Message, MessageKind
from epochfence.agents.history.turn_digests import hash_history
from epochfence.protocol.conventions.request_metadata import RequestView

USER, MODEL = MessageKind.USER, MessageKind.MODEL
CRASHES = ("before the call", "before the receipt", "before the store")
VIEWS = {
    "all": lambda stored: stored,
    "window of 1": lambda stored: stored[-1:],
    "window of 2": lambda stored: stored[-2:],
    "first and last": lambda stored: stored[:1] + stored[1:][-1:],
    "summary and last": lambda stored: (("summary", "noted"), *stored[-1:]),
    "summary": lambda stored: (("summary", "noted"),),
    "nothing": lambda stored: (),
}


@dataclass(frozen=True)
class Chat:
    """Each request needs one call. A bookmark is a number of calls."""

    view: str
    has_equal_replies: bool
    stored: tuple = ()
    receipts: tuple = ()
    calls: tuple = ()
    told: int = 0
    """The number of calls that a stored reply has followed."""
    trace: tuple = ()

    def after(self, text, fate):
        shown = [said for asked, reply in VIEWS[self.view](self.stored) for said in ((USER, asked), (MODEL, reply))]
        turn = turn_of([*shown, (USER, text)]).texts().with_salt("chat")
        receipt = turns.find_last_saved(turn, self.receipts)
        start = receipt.bookmark if receipt else 0
        last = turns.find_last_finished(turn, self.receipts)
        ended = last.end_bookmark if last else 0
        present = [
            at
            for at, entry in enumerate(self.calls[start:], start)
            if not turns.is_from_earlier_turn(
                RequestView(entry), turn, has_turn_ended=at < ended, has_older_bookmark=False
            )
        ]
        self._judge(text, start, present)

        chat = replace(self, trace=(*self.trace, (text, fate)))
        if self.calls[start:] and (revoked := turns.copy_unsaved_attempt(turn, self.receipts, start)):
            chat = replace(chat, receipts=(revoked, *chat.receipts))
        if fate == "before the call":
            return chat
        if not present:
            chat = replace(chat, calls=(*chat.calls, turn.to_call_metadata()))
        if fate == "before the receipt":
            return chat
        reply = "done" if self.has_equal_replies else f"done {len(self.trace)}"
        receipt = turn_of([*shown, (USER, text), (MODEL, reply)]).texts().with_salt("chat").to_receipt(len(chat.calls))
        chat = replace(chat, receipts=(replace(receipt, end_bookmark=len(chat.calls)), *chat.receipts))
        if fate == "before the store":
            return chat
        return replace(chat, stored=(*chat.stored, (text, reply)), told=len(chat.calls))

    def _judge(self, text, start, present):
        case = f"{text} after {self.trace}"
        assert start <= self.told, f"a lost call is hidden: {case}"
        assert all(at >= self.told for at in present), f"a new request is dropped: {case}"
        if self.view == "all":
            assert start == self.told, f"a told call is restored: {case}"
        retried = dict(self.trace[-1:]).get(text)
        if retried == "before the receipt" or (retried == "before the store" and self._has_evidence()):
            assert present, f"a retry repeats its call: {case}"

    def _has_evidence(self):
        """Whether the history ends with a real turn, which differs from each turn that was lost since."""
        if not self.stored or self.view in ("summary", "nothing"):
            return False
        since = max(at for at, (_, fate) in enumerate(self.trace) if fate == "stored") + 1
        return not self.has_equal_replies or self.stored[-1][0] not in [text for text, _ in self.trace[since:]]


def explore(chat, tries, crashes):
    """The number of chats that were judged."""
    if not tries:
        return 1
    fates = ["stored", *(CRASHES if crashes and tries > 1 else ())]
    moves = product("ab" if chat.trace else "a", fates)
    return sum(explore(chat.after(text, fate), tries - 1, crashes - (fate in CRASHES)) for text, fate in moves)


@pytest.mark.parametrize("has_equal_replies", [False, True])
@pytest.mark.parametrize("view", VIEWS)
def test_no_call_is_hidden_no_request_is_dropped_and_an_evident_retry_repeats_nothing(view, has_equal_replies):
    assert explore(Chat(view, has_equal_replies), tries=5, crashes=2) == 1_072


@pytest.mark.parametrize(("answer", "fault"), [(True, "is dropped"), (False, "repeats its call")])
def test_the_exploration_notices_a_wrong_rule(monkeypatch, answer, fault):
    monkeypatch.setattr(turns, "_is_better_match", lambda *_, than: answer)
    with pytest.raises(AssertionError, match=fault):
        explore(Chat("window of 1", has_equal_replies=True), tries=5, crashes=2)


def test_older_replies_and_attachments_are_read_only_for_a_rule_that_needs_them():
    read, opened = [], []
    content = ContentReader(lambda text: read.append(text) or text, lambda text: opened.append(text) or [text])
    messages = [Message(kind, f"{kind.name} {number}") for number in range(50) for kind in (USER, MODEL)]
    turn = hash_history(messages, content)
    turn.without_older_turns().with_salt("chat").to_receipt(None)
    assert sorted(text for text in read if "MODEL" in text) == ["MODEL 48", "MODEL 49"]
    assert sorted(opened) == ["USER 48", "USER 49"]
    assert list(turn.replied_turns) == [hash_history(messages[:end], content).current for end in range(2, 100, 2)]
