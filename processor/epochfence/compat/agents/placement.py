"""Locate the end of a truncated chat history in the conversation's ledger, for a rewind.

When a user edits or regenerates a message, the application passes the messages it keeps, and all later calls are
undone. A call that is absent from those messages is not necessarily later: the history may be a sliding window, or text
only. So its last *exchange* (a user message and the response) is located by the first of these that applies:

1. a bookmark (ledger cursor) on its last reply
2. the ids of its tool calls
3. its *key*, the digest of all user messages so far

Each finished turn leaves a `Receipt` with its key, a digest of its reply, and its *base*: the key of the history it
started from. Positions are entry numbers in the ledger. If no position matches, or the matches would undo different
calls, the end is unknown.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from epochfence.agents.history.rules import Message, MessageKind, list_restored_ids
from epochfence.compat.agents.text_turns import Exchange, TextTurn, differ
from epochfence.protocol.conventions.ledgers import Receipt

CallName = tuple[str, str]
"""(tool_call_id, tool name). Not unique, because models reuse ids."""

_SPOKEN = (MessageKind.USER, MessageKind.MODEL, MessageKind.ANSWER, MessageKind.RESTORED)


class LoggedCall(NamedTuple):
    """A ledger entry for a fenced call. One model tool call (`model_call_id`) can make several."""

    number: int
    call_id: str
    model_call: str
    name: CallName
    turn_key: str | None


@dataclass(frozen=True)
class LoggedConversation:
    """The ledger data needed for the search, oldest first."""

    calls: Sequence[LoggedCall]
    receipts: Sequence[tuple[int, Receipt]]
    """(position at which the turn ended, its receipt)."""
    standing: Sequence[int]
    """Positions of the model's calls whose effects may still exist."""
    has_declared_turns: bool = False
    """Whether the application supplied turn ids. Such turns leave no text digests to match."""


@dataclass(frozen=True)
class KeptHistory:
    """The messages that the application keeps after the rewind."""

    turn: TextTurn | None
    """Digests of the last turn, already salted for comparison with the log."""
    answered: Counter[CallName]
    messages: Sequence[Message[Any]]
    """Starts at the bookmarked message, if there is one. Empty if the adapter does not supply messages."""
    has_all_calls: bool = False
    """Whether the framework stored every message itself, so that no call was trimmed away."""
    bookmarked: int | None = None

    @property
    def spoken(self) -> list[Message[Any]]:
        """The messages other than instructions and notices."""
        return [message for message in self.messages if message.kind in _SPOKEN]

    @property
    def ends_within_turn(self) -> bool:
        """Whether the last message is a tool call or result. The turn's remaining calls are then undone."""
        if spoken := self.spoken:
            return bool(spoken[-1].calls) or spoken[-1].kind is MessageKind.ANSWER
        turn = self.turn
        return bool(self.answered) and turn is not None and not turn.is_unanswered and not turn.request.reply


@dataclass(eq=False)
class _LoggedTurn:
    """One attempt of a turn, covering positions (start, end]. An interrupted attempt has no receipt."""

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
    """Return the position of the last ledger entry that the history covers, or None if it is unknown."""
    bookmarked = history.bookmarked or 0
    unseen = [call for call in log.calls if call.number > bookmarked]
    at_least = _last_shown(unseen, history.answered | _made_in(history.spoken), bookmarked)
    if at_least >= max(log.standing, default=0) or _needs_no_search(history):
        return at_least
    if log.has_declared_turns:
        return at_least if history.has_all_calls else None
    ends = [max(end, at_least) for end in _possible_ends(history, log, at_least)]
    # Several candidates are acceptable as long as they all retain the same effects.
    kept_counts = {bisect_right(log.standing, end) for end in ends}
    return max(ends) if len(kept_counts) == 1 else None


def _needs_no_search(history: KeptHistory) -> bool:
    """Return True if the last reply has the bookmark, or if there are no messages or digests to search by."""
    if history.bookmarked is None:
        return history.turn is None and not history.messages
    later = [message.kind for message in history.messages[1:]]
    return MessageKind.MODEL not in later and later.count(MessageKind.USER) <= 1


def _possible_ends(history: KeptHistory, log: LoggedConversation, at_least: int) -> list[int]:
    turns = [turn for turn in _turns_of(log) if turn.end >= at_least]
    # Only instructions remain. They may hold a summary, so any turn that started without a base could be next.
    if history.turn is None and not history.spoken:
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
    # If the reply differs, the turn's other calls may belong to another attempt, so offer both positions.
    if with_calls:
        ends += [_last_shown(turn.calls, asked, turn.start) for turn in found if turn.reply != shown.reply]
    return ends


# ---- matching by text ------------------------------------------------------------------------------------------------


def _fitting_reply(turns: list[_LoggedTurn], shown: Exchange) -> list[_LoggedTurn]:
    """If some turn's reply matches exactly, exclude the turns that have a different one."""
    if not shown.reply or all(turn.reply != shown.reply for turn in turns):
        return turns
    return [turn for turn in turns if turn.reply == shown.reply or (not turn.reply and turn.key == shown.key)]


def _found_by_texts(history: KeptHistory, fitting: list[_LoggedTurn], turns: list[_LoggedTurn]) -> list[_LoggedTurn]:
    """Return the turns that match the history's key, plus later turns that a sliding window makes look the same."""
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
    """Return whether the logged turn was started with this history as its input."""
    if logged is None:
        return False
    if turn.is_unanswered and logged.key == turn.request.key:
        return True
    base = turn.base if turn.is_unanswered else turn.request
    receipt = logged.receipt
    return bool(base.key) and receipt is not None and (receipt.base, receipt.base_reply) == (base.key, base.reply)


def _is_one_chain(turns: Sequence[_LoggedTurn]) -> bool:
    """Return whether each turn started from the previous turn's full history, which rules out a sliding window."""
    return all(later.receipt and later.receipt.base == earlier.key for earlier, later in pairwise(turns))


def _have_one_base(one: _LoggedTurn, other: _LoggedTurn) -> bool:
    """Return whether two turns could be attempts of one request that differ only in retrieved context."""
    return one.receipt is not None and other.receipt is not None and one.receipt.base == other.receipt.base


def _ends_with_chat(history: KeptHistory, log: LoggedConversation, fitting: list[_LoggedTurn], at_least: int) -> bool:
    """Return whether the log confirms that the history's turns after `lower_bound` made no calls."""
    turn = history.turn
    if not at_least or turn is None:
        return False
    # A call from one of those turns would carry the turn's key, and the caller found no such match.
    if not log.receipts:
        keys = {None, turn.request.key, *(exchange.key for exchange in turn.answered)}
        is_reused = any(call.name in history.answered for call in log.calls if call.number > at_least)
        return not is_reused and all(call.turn_key in keys for call in log.calls if call.number <= at_least)
    shown = turn.last_shown
    same_reply = [logged for logged in fitting if logged.reply and logged.reply == shown.reply]
    similar = [logged for logged in same_reply if logged.has_text_of(shown)] or same_reply
    next_standing = log.standing[bisect_right(log.standing, at_least)]
    return bool(similar) and all(not logged.calls and logged.end < next_standing for logged in similar)


# ---- matching by tool call -------------------------------------------------------------------------------------------


def _last_shown(calls: Iterable[LoggedCall], names: Counter[CallName], default: int) -> int:
    """Return the position of the last matching call. A reused id matches its oldest call, so this is a lower bound."""
    left = names.copy()
    shown = set()
    last = default
    for call in calls:
        restored = [(new_id, call.name[1]) for new_id in list_restored_ids(call.call_id)]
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
    """Count the calls followed by a result or a later message. Calls still pending at the end are excluded."""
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
    """Return the messages from the last user message on, not counting a trailing unanswered one as the start."""
    users = [at for at, message in enumerate(spoken[:-1]) if message.kind is MessageKind.USER]
    return spoken[max(users, default=0) :]


def _turns_of(log: LoggedConversation) -> list[_LoggedTurn]:
    """Group calls and receipts into turns. The first turn is an empty sentinel for the conversation's start."""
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
        # If the last group of calls has the receipt's key, merge the two into one finished turn.
        own = list(turns.pop().calls) if calls and turns[-1].key == receipt.turn else []
        turns.append(_LoggedTurn(turns[-1].end, end, receipt.turn, own, receipt))
    for earlier, later in pairwise(turns):
        earlier.following = later
    return turns
