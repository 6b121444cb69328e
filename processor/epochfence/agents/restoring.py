"""Compares a framework's history with the calls of its conversation: see docs/guides/adapters.md.

After a crash or a fork, a history may lack a call whose effect stands. After an undo, it shows an effect that is gone.
This module finds what to add. `history.rules` says where it goes.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any, Literal, get_args

from epochfence.agents.fence import Fence
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.missed_calls import Audience, ListedCall, Missed, MissedCall, MissedCallsReader, News
from epochfence.agents.history.model_messages import FenceAwayError
from epochfence.agents.history.own_answers import AnswersTo
from epochfence.agents.history.rules import AskedCall, Message
from epochfence.agents.history.turn_log import TurnLog
from epochfence.agents.history.turns import Turn
from epochfence.agents.recall import RECALL
from epochfence.agents.scope.call_sites import current_model_call
from epochfence.calls.call_log import TRANSACTION, kind_of
from epochfence.calls.conversations import opened_before
from epochfence.calls.rollback import NotUndone, TakenBack, UnknownConversationError
from epochfence.compat.agents.placement import KeptHistory
from epochfence.compat.agents.rewinding import bookmark_at_end
from epochfence.errors import UsageError
from epochfence.logger import Log

log = Log()

Restore = Literal["calls", "notes", "nothing"]
"""How a model gets the calls that its history lacks: as its own tool calls, as a text, or not at all."""

BOOKMARK = "epochfence_bookmark"
"""The name under which an adapter stores the bookmark in a history."""

_SUBJECT = "the conversation"
_HOW_TO_RECALL = f"The tool {RECALL} gives the arguments and the answer of a call."
_SUFFIX = re.compile(r"_restored\d+$")
"""Version 0.3.0 gave this suffix to the id of a restored call."""


@dataclass(frozen=True)
class History:
    """The facts about a framework's history that the fence needs.

    - `conversation`: its id. None: the run has no conversation, and nothing is restored.
    - `bookmark`: the newest one that was stored with the history.
    - `answered`: the tool_call_id and the tool's name of each answer after the bookmark. Leave out an answer that the
      framework has made up for an interrupted call.
    - `said`: the texts of the user and of the tools. A note that stands in them is not given again.
    - `tool_call_ids`: the ids in the whole history. Providers refuse a history that has one of them twice.
    - `tools`: the names of the model's tools. A call of another tool is restored as a note. None: any tool.
    - `unanswered`: the calls that have no answer. A lost one among them is answered in place.
    - `keeps_ids`: False gives each restored call a new id, by which `history_rules.is_restored_id` knows it.
    - `successes`: the call_ids of the successes that were restored after the bookmark, under the model's own ids.
    - `turn`: the result of `turn_of`. With it, a call of an earlier turn is told by a note that says so.
    - `inserts_earlier_calls`: such a call also comes back in `Restored.calls`, to be put before the user's message.
    - `has_answer`: whether a success was answered in place, for a history that cannot store `successes`.
    - `messages`: for a rewind, the messages from the one that has the bookmark, or all if there is no bookmark.
    - `has_all_calls`: for a rewind, whether the framework has stored each message itself, from the beginning.
    - `answers_to`: the contents of the answers to a tool_call_id, unless they are known to have come from the fence.
    - `begins_run`: whether the run has not asked the model yet. Only then can a user's message be a resent one.
    - `bypassed`: the tool_call_ids of new answers that may not have come from their tools, such as a user's denial.
    - `list_calls`: returns the id and the tool of each call that the model reads, oldest first. Only a note needs it.
    """

    conversation: str | None
    bookmark: str | None = None
    answered: Sequence[tuple[str, str]] = ()
    said: Sequence[str] = ()
    tool_call_ids: Collection[str] = ()
    tools: Collection[str] | None = None
    unanswered: Sequence[AskedCall] = ()
    keeps_ids: bool = True
    successes: Collection[str] = ()
    turn: Turn | None = None
    inserts_earlier_calls: bool = False
    has_answer: Callable[[MissedCall], bool] | None = None
    messages: Sequence[Message[Any]] = ()
    has_all_calls: bool = False
    answers_to: AnswersTo | None = None
    begins_run: bool = False
    bypassed: Collection[str] = ()
    list_calls: Callable[[], Sequence[tuple[str, str]]] = tuple


@dataclass(frozen=True)
class Restored:
    """The additions to a history. Store `bookmark` together with them.

    - `note`: a text for the end of the newest message of the user or a tool. It is empty if there is nothing to tell.
    - `calls`: calls to add with their answers.
    - `in_place`: the answers to calls of `History.unanswered`.

    An answer must pass the framework's hooks for tool output. If they cannot be run, the model gets `left_out(call)`.
    """

    bookmark: str | None = None
    calls: list[MissedCall] = field(default_factory=list)
    note: str = ""
    in_place: list[MissedCall] = field(default_factory=list)
    can_recall: bool = False
    """Whether the model has the tool of `recall_tool`."""

    def as_note(self) -> "Restored":
        """A copy that tells the calls in its note, for a provider that refuses calls which it has not made."""
        return replace(self.with_lines([call.note for call in self.calls]), calls=[])

    def with_lines(self, lines: Sequence[str]) -> "Restored":
        """A copy with these lines added to its note."""
        earlier = [line for line in self.note.splitlines()[1:] if line != _HOW_TO_RECALL]
        whole = list(dict.fromkeys([*earlier, *lines]))
        if whole and self.can_recall:
            whole.append(_HOW_TO_RECALL)
        return replace(self, note=history_rules.note_of(whole))

    def for_each(self, unanswered: Sequence[AskedCall]) -> list[tuple[AskedCall, MissedCall | None]]:
        """Each call of `History.unanswered` with its call of `in_place`, or with None if it needs a stand-in."""
        calls: list[MissedCall | None] = [None] * len(unanswered)
        for call in self.in_place:
            free = (at for at, taken in enumerate(calls) if taken is None)
            calls[next(at for at in free if _is_same(unanswered[at], call))] = call
        return list(zip(unanswered, calls, strict=True))

    def left_out(self, call: MissedCall) -> str:
        """The text in place of an answer that the framework's hooks for tool output have not passed."""
        lines = [call.note, "Its answer is left out."]
        if self.can_recall:
            lines.append(_HOW_TO_RECALL)
        return "\n".join(lines)


def warn_of_failed_hook(call: MissedCall, error: Exception) -> None:
    """Log that a hook for tool output has raised. The run goes on, or each later turn would end in the same way."""
    message = "a hook for tool output has refused a restored answer, so the model is told the call without its answer"
    log.warning(message, tool=call.tool, call_id=call.call_id, error=type(error).__name__)


def checked(restore: Restore) -> Restore:
    """Return an adapter's option `restore`. Raises UsageError if it has another value."""
    if restore not in get_args(Restore):
        raise UsageError(f'restore must be "calls", "notes" or "nothing", not {restore!r:.40}')
    return restore


async def restored(fence: Fence, history: History, restore: Restore = "calls") -> Restored:
    """The additions that the history needs before the model is asked. Raises FenceAwayError and SupersededError."""
    if reading := _reading(fence, history, restore):
        return _additions(await fence._core.do(reading, _SUBJECT), history, restore)
    return Restored(history.bookmark)


def restored_blocking(fence: Fence, history: History, restore: Restore = "calls") -> Restored:
    """`restored` for a thread."""
    if reading := _reading(fence, history, restore):
        return _additions(fence._core.wait_for(reading, _SUBJECT), history, restore)
    return Restored(history.bookmark)


def _reading(fence: Fence, history: History, restore: Restore) -> Callable[[], Any] | None:
    if history.conversation is None:
        return None
    if restore == "nothing":
        return _beginning(fence, history)
    return partial(
        fence._reader().for_history,
        history.conversation,
        history.bookmark,
        _HistoryAnswers(history).take,
        history.turn,
        has_open_calls=bool(history.unanswered),
        answered_ids={tool_call_id for tool_call_id, _ in _answers_of(history)},
        answers_to=history.answers_to,
        stopped=fence._core.steps.stopped,
        begins_run=history.begins_run,
        bypassed=history.bypassed,
    )


def _beginning(fence: Fence, history: History) -> Callable[[], Any] | None:
    """A rollback needs the declared turns, even if nothing is restored."""
    turn = history.turn
    turns = _turn_log(fence, history, history.bookmark)
    if turns is None or turn is None or not turn.is_declared:
        return None
    if turn.run is not None:
        turn.run.raise_if_superseded()
    must_begin_run = turn.run is not None and turn.run.conversation is None
    if not turn.is_unanswered and not must_begin_run:
        return None

    async def begin() -> Missed:
        await turns.begin()
        return Missed(history.bookmark)

    return begin


async def end_turn(fence: Fence, history: History, bookmark: str | None, *, reply: str | None = None) -> None:
    """Record that the model has given its final reply, to a request with this bookmark.

    `reply`: its text, if `history` does not have it yet. It shows later whether the application has stored the turn.
    The reply is not lost if the log does not answer. A later history then gets the turn's calls again.
    Raises SupersededError, and records nothing, if the reply is that of a superseded run.
    """
    if turns := _turn_log(fence, history, bookmark):
        with suppress(FenceAwayError):
            await fence._core.do(partial(turns.end, reply), _SUBJECT)


def end_turn_blocking(fence: Fence, history: History, bookmark: str | None, *, reply: str | None = None) -> None:
    """`end_turn` for a thread."""
    if turns := _turn_log(fence, history, bookmark):
        with suppress(FenceAwayError):
            fence._core.wait_for(partial(turns.end, reply), _SUBJECT)


def _turn_log(fence: Fence, history: History, bookmark: str | None) -> TurnLog | None:
    is_sub_agent = current_model_call() is not None
    if history.conversation is None or history.turn is None or is_sub_agent:
        return None
    return TurnLog(fence._core.calls.log, fence.in_log(""), history.conversation, history.turn, bookmark)


async def rollback_to(fence: Fence, history: History) -> TakenBack:
    """Roll back the calls that were made after the end of an earlier history. See `Fence.rollback`.

    A conversation without a fenced call is no error here. The log may have forgotten its calls, and the report says so.
    Raises UsageError, and undoes nothing, if the log does not show where the history ends.
    """
    conversation = _named(history)
    missed = await fence._core.do(partial(_missed_since, fence._reader(), history), _SUBJECT)
    try:
        return await fence.rollback(conversation, after=_last_kept(await fence.calls_of(conversation), missed))
    except UnknownConversationError:
        return _of_unknown(conversation)


def rollback_to_blocking(fence: Fence, history: History) -> TakenBack:
    """`rollback_to` for a thread."""
    conversation = _named(history)
    missed = fence._core.wait_for(partial(_missed_since, fence._reader(), history), _SUBJECT)
    try:
        return fence.rollback_blocking(conversation, after=_last_kept(fence.calls_of_blocking(conversation), missed))
    except UnknownConversationError:
        return _of_unknown(conversation)


async def check_rewind(fence: Fence, history: History) -> None:
    """Raise the UsageError that `rollback_to` would raise for this history. It changes nothing."""
    await fence._core.do(partial(_end_of, fence._reader(), history), _SUBJECT)


async def _end_of(reader: MissedCallsReader, history: History) -> str | None:
    conversation = _named(history)
    texts = None if history.turn is None else history.turn.texts()
    kept = KeptHistory(
        None if texts is None else texts.salted(conversation),
        _answers_of(history),
        history.messages,
        history.has_all_calls,
    )
    return await bookmark_at_end(reader, conversation, history.bookmark, kept)


async def _missed_since(reader: MissedCallsReader, history: History) -> Missed:
    """The calls after the end of a history. The run of a sub-agent lies within one turn, so its answers suffice."""
    conversation = _named(history)
    if reader.site is not None and reader.site.asked:
        return await reader.for_history(conversation, history.bookmark, _HistoryAnswers(history).take, None)
    end = await _end_of(reader, history)
    if end is None:
        return Missed()
    missed = await reader.for_history(conversation, end, lambda _tool_call_id, _name: False, None)
    kept = await opened_before(reader.calls.log, reader.agent, conversation, end)  # a later turn may repeat a key
    return replace(missed, calls=[call for call in missed.calls if call.call_id not in kept])


def _of_unknown(conversation: str) -> TakenBack:
    reason = "the log knows no call of it. Either it has made none, or the log has forgotten them"
    return TakenBack(not_undone=[NotUndone(f"conversation {conversation}", "", reason)])


def _named(history: History) -> str:
    if history.conversation is None:
        raise UsageError("this history names no conversation, so its later calls cannot be found")
    return history.conversation


def _last_kept(calls: Sequence[ListedCall], missed: Missed) -> str | None:
    """The newest call from before the history's end. A transaction is never that, because it may span this end."""
    lost = {call.call_id for call in missed.calls}
    later = set[str]()
    kept = None
    for call in calls:
        if call.call_id in lost or call.outer in later or (later and not call.name):
            later.add(call.call_id)
        elif call.stands and kind_of(call.call_id) != TRANSACTION:
            kept = call.call_id
    return kept


def _answers_of(history: History) -> Counter[tuple[str, str]]:
    return Counter((_SUFFIX.sub("", tool_call_id), name) for tool_call_id, name in history.answered)


class _HistoryAnswers:
    """The answers of a history. Models reuse tool_call_ids, so each answer accounts for one call."""

    def __init__(self, history: History) -> None:
        self._left = _answers_of(history)
        self._may_lack_calls = history.turn is not None and history.turn.is_declared
        """If the provider keeps the calls, the history has answers without the names of their tools."""

    def take(self, tool_call_id: str, name: str) -> bool:
        if self._may_lack_calls and self._left[tool_call_id, ""] > 0:
            name = ""
        self._left[tool_call_id, name] -= 1
        return self._left[tool_call_id, name] >= 0


def _additions(missed: Missed, history: History, restore: Restore) -> Restored:
    has_news = bool(missed.calls or missed.news)  # otherwise no older message is read
    said = "\n".join(history.said) if has_news else ""
    used_ids = set(history.tool_call_ids) if has_news else set()
    unanswered = list(history.unanswered)
    found = Restored(missed.bookmark, can_recall=RECALL in (history.tools or ()))
    sentences: list[tuple[str | None, str]] = []

    def add(call: MissedCall, new_id: str | None, known_as: str | None = None) -> None:
        """An earlier call gets a note in any case, because a trim may drop all before the user's message."""
        if call.is_earlier:
            call = replace(call, note=history_rules.as_earlier(call.note))
            new_id = new_id and history_rules.earlier_id(new_id)
        if new_id is None or restore != "calls" or not _has_room_for(history, call):
            sentences.append((known_as, call.note))
            return
        used_ids.add(new_id)
        found.calls.append(replace(call, tool_call_id=new_id))
        if call.is_earlier or call.is_closed:
            sentences.append((known_as if call.is_closed else None, call.note))

    for call in missed.calls:
        if _is_said(call.note, said) or (call.is_closed and _has_success(history, call)):
            continue
        asked = _first_equal(unanswered, call)
        if asked is not None and restore == "calls" and _has_tool_of(history, call):
            unanswered.remove(asked)
            found.in_place.append(call)
        else:
            new_id = _unused_id(call, used_ids, keeps_id=history.keeps_ids and not call.is_earlier)
            add(call, new_id, call.tool_call_id if call.is_closed else None)

    for news in missed.news:
        tool_call_id = _id_in_history(news, history)
        answer_id = history_rules.id_of_success(news.call_id)
        is_restored = not used_ids.isdisjoint([answer_id, history_rules.earlier_id(answer_id)])
        if _is_said(news.note, said) or not _is_for(news, said, has_call=tool_call_id is not None):
            continue
        if news.answered is None:
            sentences.append((tool_call_id, news.note))
        elif not is_restored and not _has_success(history, news.answered):
            add(news.answered, answer_id, tool_call_id)
    # A call that is restored now may stand before the note, and would shift the positions among its tool's calls.
    shifted = {call.name for call in found.calls if call.is_earlier}
    calls = [(call_id, tool) for call_id, tool in history.list_calls() if tool not in shifted] if sentences else []
    lines = [history_rules.about(tool_call_id, sentence, calls) for tool_call_id, sentence in sentences]
    return _with_earlier_tries(found.with_lines(lines), missed.of_earlier_tries, history, restore)


def _with_earlier_tries(found: Restored, calls: Sequence[MissedCall], history: History, restore: Restore) -> Restored:
    """A store that appends each message has the calls of a turn before its resent message. They must also follow it."""
    placed = {call.call_id for call in found.calls}
    copies = []
    lines = []
    for call in calls:
        if call.call_id in placed or call.note in found.note:
            continue
        known_as = call.tool_call_id if call.tool_call_id in history.tool_call_ids else None
        lines.append(history_rules.of_earlier_try(known_as, call.note))
        if restore == "calls" and _has_tool_of(history, call):
            ids = (history_rules.restored_id(f"copy {number} of {call.call_id}") for number in count())
            new_id = next(each for each in ids if each not in history.tool_call_ids)
            copies.append(replace(call, tool_call_id=new_id, note=lines[-1], is_closed=True))
    return replace(found, calls=[*copies, *found.calls]).with_lines(lines)


def _has_success(history: History, call: MissedCall) -> bool:
    return call.call_id in history.successes or (history.has_answer is not None and history.has_answer(call))


def _is_said(sentence: str, said: str) -> bool:
    return sentence in said or history_rules.as_earlier(sentence) in said


def _has_room_for(history: History, call: MissedCall) -> bool:
    can_insert = history.inserts_earlier_calls and history.turn is not None and history.turn.is_unanswered
    return _has_tool_of(history, call) and (can_insert or not call.is_earlier)


def _has_tool_of(history: History, call: MissedCall) -> bool:
    return call.is_direct and (history.tools is None or call.name in history.tools)


def _first_equal(unanswered: Sequence[AskedCall], call: MissedCall) -> AskedCall | None:
    return next((asked for asked in unanswered if _is_same(asked, call)), None)


def _is_same(asked: AskedCall, call: MissedCall) -> bool:
    return history_rules.is_same_call(asked, AskedCall(call.tool_call_id, call.name, call.arguments))


def _unused_id(call: MissedCall, used_ids: Collection[str], *, keeps_id: bool) -> str | None:
    """None if the call was restored before. Then news about it needs a note."""
    if any(new_id in used_ids for new_id in history_rules.new_ids(call.call_id)):
        return None
    if keeps_id and call.tool_call_id and call.tool_call_id not in used_ids:
        return call.tool_call_id
    if call.error is None:
        return history_rules.id_of_success(call.call_id)
    return history_rules.restored_id(call.call_id)


def _id_in_history(news: News, history: History) -> str | None:
    ids = (*history_rules.new_ids(news.call_id), news.tool_call_id)
    return next((tool_call_id for tool_call_id in ids if tool_call_id in history.tool_call_ids), None)


def _is_for(news: News, said: str, *, has_call: bool) -> bool:
    """Whether a history needs the news."""
    if news.audience is Audience.EVERY or news.mark in said:
        return True
    return news.audience is Audience.HAS_CALL and has_call
