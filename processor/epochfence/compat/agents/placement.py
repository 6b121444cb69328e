"""Finds the end of an earlier history among the entries of its conversation, as pure functions.

A rewind undoes all calls after that end. That a history lacks a call is no evidence: it may be a window, or have only
texts. So its last exchange must be found in the log, by the first of these that applies:

1. a bookmark on its last reply
2. the ids of its tool calls
3. the digest of all its user messages, which a logged turn had or began on

If no place fits, or the places that fit differ in what they undo, the end is unknown.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from epochfence.agents.history.rules import Message, MessageKind, new_ids
from epochfence.compat.agents.text_turns import Exchange, TextTurn, differ
from epochfence.protocol.conventions.ledgers import Receipt

CallName = tuple[str, str]
"""A tool_call_id and the model's name of the tool. Models reuse ids, so it may name several calls."""

_SPOKEN = (MessageKind.USER, MessageKind.MODEL, MessageKind.ANSWER, MessageKind.RESTORED)


class LoggedCall(NamedTuple):
    """An entry for a fenced call within a call of the model."""

    number: int
    call_id: str
    model_call: str
    name: CallName
    turn_key: str | None


@dataclass(frozen=True)
class LoggedConversation:
    """The log's side of the comparison, oldest first. All numbers count entries of the conversation."""

    calls: Sequence[LoggedCall]
    receipts: Sequence[tuple[int, Receipt]]
    """Each with the number at which its turn ended."""
    standing: Sequence[int]
    """The model's calls whose effects may stand."""
    has_declared_turns: bool = False
    """Such turns leave no digest of their texts."""


@dataclass(frozen=True)
class KeptHistory:
    """The history's side of the comparison."""

    turn: TextTurn | None
    """Salted."""
    answered: Counter[CallName]
    messages: Sequence[Message[Any]]
    """From the one that has the bookmark, or all. Empty if the adapter does not give them."""
    has_all_calls: bool = False
    """Whether the framework has stored each message itself."""
    bookmarked: int | None = None
    """The number of entries that its bookmark has seen."""

    @property
    def spoken(self) -> list[Message[Any]]:
        """The messages without instructions and notes."""
        return [message for message in self.messages if message.kind in _SPOKEN]

    @property
    def ends_within_turn(self) -> bool:
        """Whether it ends with a tool call or an answer, so that the turn's further calls come after it."""
        if spoken := self.spoken:
            return bool(spoken[-1].calls) or spoken[-1].kind is MessageKind.ANSWER
        turn = self.turn
        return bool(self.answered) and turn is not None and not turn.is_unanswered and not turn.request.reply


@dataclass(eq=False)
class _LoggedTurn:
    """One try of a turn, with the entries after `start` up to `end`. A stopped or killed one has no receipt."""

    start: int
    end: int
    key: str | None = None
    calls: Sequence[LoggedCall] = ()
    receipt: Receipt | None = None
    following: "_LoggedTurn | None" = field(default=None, repr=False)

    @property
    def reply(self) -> str:
        return self.receipt.reply if self.receipt else ""

    def has_text_of(self, exchange: Exchange) -> bool:
        return self.receipt is not None and self.receipt.text == exchange.text


def end_of(history: KeptHistory, log: LoggedConversation) -> int | None:
    """The number of entries that lie before the end of a history. None if that is unknown."""
    bookmarked = history.bookmarked or 0
    unseen = [call for call in log.calls if call.number > bookmarked]
    at_least = _last_shown(unseen, history.answered | _made_in(history.spoken), bookmarked)
    if at_least >= max(log.standing, default=0) or _needs_no_search(history):
        return at_least
    if log.has_declared_turns:
        return at_least if history.has_all_calls else None
    ends = [max(end, at_least) for end in _possible_ends(history, log, at_least)]
    kept_counts = {bisect_right(log.standing, end) for end in ends}
    return max(ends) if len(kept_counts) == 1 else None


def _needs_no_search(history: KeptHistory) -> bool:
    """Rule 1. An empty history needs none either, nor that of an adapter which states only its answers."""
    if history.bookmarked is None:
        return history.turn is None and not history.messages
    later = [message.kind for message in history.messages[1:]]
    return MessageKind.MODEL not in later and later.count(MessageKind.USER) <= 1


def _possible_ends(history: KeptHistory, log: LoggedConversation, at_least: int) -> list[int]:
    turns = [turn for turn in _turns_of(log) if turn.end >= at_least]
    if history.turn is None and not history.spoken:  # instructions alone, which may hold a summary
        without_base = [turn.start for turn in turns if not (turn.receipt and turn.receipt.base)]
        return without_base if log.receipts else [0]

    messages = _last_exchange(history.spoken)
    shown = history.turn.last_shown if history.turn else Exchange("", "")
    asked = _asked_in(messages)
    with_calls = [turn for turn in turns if any(call.name in asked for call in turn.calls)]
    fitting = _fitting_reply(with_calls or turns, shown)
    found = fitting if with_calls and len(fitting) == 1 else _found_by_texts(history, fitting, turns)
    if not found:
        is_confirmed = history.has_all_calls or _ends_with_chat(history, log, fitting, at_least)
        return [at_least] if is_confirmed and not with_calls else []

    if history.ends_within_turn:
        return [_last_shown(turn.calls, _made_in(messages), turn.start) for turn in found]
    ends = [turn.end for turn in found]
    if with_calls:  # further calls may be this turn's, or those of another try
        ends += [_last_shown(turn.calls, asked, turn.start) for turn in found if turn.reply != shown.reply]
    return ends


# ---- by texts -------------------------------------------------------------------------------------------------------


def _fitting_reply(turns: list[_LoggedTurn], shown: Exchange) -> list[_LoggedTurn]:
    """A reply that is stored verbatim rules out the turns with another reply."""
    if not shown.reply or all(turn.reply != shown.reply for turn in turns):
        return turns
    return [turn for turn in turns if turn.reply == shown.reply or (not turn.reply and turn.key == shown.key)]


def _found_by_texts(history: KeptHistory, fitting: list[_LoggedTurn], turns: list[_LoggedTurn]) -> list[_LoggedTurn]:
    """Rule 3, with the later turns that the same texts could stand for."""
    if history.turn is None:
        return []
    shown = history.turn.last_shown
    fitting = [turn for turn in fitting if not (turn.receipt and differ(turn.receipt.attachments, shown.attachments))]
    found = [turn for turn in fitting if turn.key == shown.key or _began_on(turn.following, history.turn)]
    if not found or _is_one_chain(turns[turns.index(found[-1]) :]):
        return found
    first = found[0]
    later = [turn for turn in fitting if turn.end > first.end]
    return found + [turn for turn in later if turn.has_text_of(shown) or _have_one_base(turn, first)]


def _began_on(logged: _LoggedTurn | None, turn: TextTurn) -> bool:
    """Whether the application has sent this history when it began a logged turn."""
    if logged is None:
        return False
    if turn.is_unanswered and logged.key == turn.request.key:
        return True
    base = turn.base if turn.is_unanswered else turn.request
    receipt = logged.receipt
    return bool(base.key) and receipt is not None and (receipt.base, receipt.base_reply) == (base.key, base.reply)


def _is_one_chain(turns: Sequence[_LoggedTurn]) -> bool:
    """Whether each turn began on all messages of the one before. Such an application sends no windows."""
    return all(later.receipt and later.receipt.base == earlier.key for earlier, later in pairwise(turns))


def _have_one_base(one: _LoggedTurn, other: _LoggedTurn) -> bool:
    """Two such turns may be tries of one request, each with other retrieved text."""
    return one.receipt is not None and other.receipt is not None and one.receipt.base == other.receipt.base


def _ends_with_chat(history: KeptHistory, log: LoggedConversation, fitting: list[_LoggedTurn], at_least: int) -> bool:
    """For a history that has calls up to `at_least`: whether its further turns have made none."""
    turn = history.turn
    if not at_least or turn is None:
        return False
    if not log.receipts:  # had they made a call, it would have their digest
        keys = {None, turn.request.key, *(exchange.key for exchange in turn.answered)}
        is_reused = any(call.name in history.answered for call in log.calls if call.number > at_least)
        return not is_reused and all(call.turn_key in keys for call in log.calls if call.number <= at_least)
    shown = turn.last_shown
    same_reply = [logged for logged in fitting if logged.reply and logged.reply == shown.reply]
    similar = [logged for logged in same_reply if logged.has_text_of(shown)] or same_reply
    next_standing = log.standing[bisect_right(log.standing, at_least)]
    return bool(similar) and all(not logged.calls and logged.end < next_standing for logged in similar)


# ---- by calls -------------------------------------------------------------------------------------------------------


def _last_shown(calls: Iterable[LoggedCall], names: Counter[CallName], default: int) -> int:
    """The newest entry that these names account for. Each takes the oldest call, so this is a lower bound."""
    left = names.copy()
    shown = set()
    last = default
    for call in calls:
        restored = [(new_id, call.name[1]) for new_id in new_ids(call.call_id)]
        name = next((name for name in (*restored, call.name) if left[name]), None)
        if name is not None and call.model_call not in shown:
            left[name] -= 1
            shown.add(call.model_call)
        if call.model_call in shown:
            last = call.number
    return last


def _asked_in(messages: Iterable[Message[Any]]) -> Counter[CallName]:
    replies = (message for message in messages if message.kind is MessageKind.MODEL)
    return Counter((call.tool_call_id, call.name) for reply in replies for call in reply.calls)


def _made_in(spoken: Sequence[Message[Any]]) -> Counter[CallName]:
    """The calls that the history has gone past, with whatever answer. Those that wait at its end come after it."""
    made: Counter[CallName] = Counter()
    waiting: Counter[CallName] = Counter()
    for message in spoken:
        if message.calls:
            waiting.update(_asked_in([message]))
            continue
        for name in list(waiting):
            if message.answers in (None, name[0]):
                made[name] += waiting.pop(name)
    return made


def _last_exchange(spoken: Sequence[Message[Any]]) -> Sequence[Message[Any]]:
    """The messages of `TextTurn.last_shown`."""
    users = [at for at, message in enumerate(spoken[:-1]) if message.kind is MessageKind.USER]
    return spoken[max(users, default=0) :]


def _turns_of(log: LoggedConversation) -> list[_LoggedTurn]:
    """The turns that have left a receipt or a call, after an empty one for the conversation's beginning."""
    receipts = sorted(log.receipts, key=lambda ended: ended[0])
    ends = [end for end, _ in receipts]
    calls_before: list[list[LoggedCall]] = [[] for _ in range(len(ends) + 1)]
    for call in log.calls:
        calls_before[bisect_left(ends, call.number)].append(call)

    turns = [_LoggedTurn(0, 0)]
    for calls, (end, receipt) in zip(calls_before, [*receipts, (0, None)], strict=True):
        for key, group in groupby(calls, key=lambda call: call.turn_key or call.model_call):
            own = list(group)
            turns.append(_LoggedTurn(turns[-1].end, own[-1].number, key, own))
        if receipt is None:
            break
        own = list(turns.pop().calls) if calls and turns[-1].key == receipt.turn else []
        turns.append(_LoggedTurn(turns[-1].end, end, receipt.turn, own, receipt))
    for earlier, later in pairwise(turns):
        earlier.following = later
    return turns
