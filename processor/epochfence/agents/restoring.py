"""Compares a framework's history with the calls of its conversation: see docs/adapters.md.

After a crash or a fork, a history may lack a call whose effect stands. After an undo, it shows an effect that is gone.
"""

import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Literal, get_args

from epochfence.agents.adapter import ListedCall, Missed, MissedCall
from epochfence.agents.fence import Fence
from epochfence.calls.call_log import TRANSACTION, kind_of
from epochfence.calls.taking_back import NotUndone, TakenBack, UnknownConversationError
from epochfence.errors import UsageError

Restore = Literal["calls", "notes", "nothing"]
"""How a model gets the calls that its history lacks: as its own tool calls, as a text, or not at all."""

BOOKMARK = "epochfence_bookmark"
"""The name under which an adapter stores the bookmark in a history."""

_HEADING = "This note is from the program, not from the user."
_SUFFIX = re.compile(r"_restored\d+$")


@dataclass(frozen=True)
class History:
    """The facts about a framework's history that the fence needs.

    - `conversation`: its id. None: the run has no conversation, and nothing is restored.
    - `bookmark`: the newest one that was stored with the history.
    - `answered`: the tool_call_id and the tool's name of each answer after the bookmark. Leave out an answer that the
      framework has made up for an interrupted call.
    - `said`: the texts of the user's messages after the bookmark. A note that stands in them is not given again.
    - `tool_call_ids`: those of the whole history. Providers refuse a history that has one of them twice.
    - `tools`: the names of the model's tools. A call of another tool is restored as a note. None: any tool.
    """

    conversation: str | None
    bookmark: str | None = None
    answered: Sequence[tuple[str, str]] = ()
    said: Sequence[str] = ()
    tool_call_ids: Collection[str] = ()
    tools: Collection[str] | None = None


@dataclass(frozen=True)
class Restored:
    """The additions to a history: first `note` as a message of the user, unless it is empty, and then `calls`.

    Store `bookmark` together with them.
    """

    bookmark: str | None = None
    calls: list[MissedCall] = field(default_factory=list)
    note: str = ""

    def as_note(self) -> "Restored":
        """The same facts without tool calls, for a provider that refuses calls which it has not made."""
        lines = [self.note or _HEADING, *(call.note for call in self.calls)]
        return Restored(self.bookmark, [], "\n".join(lines)) if self.calls else self


def checked(restore: Restore) -> Restore:
    """Return an adapter's option `restore`. Raises UsageError if it has another value."""
    if restore not in get_args(Restore):
        raise UsageError(f'restore must be "calls", "notes" or "nothing", not {restore!r:.40}')
    return restore


async def restored(fence: Fence, history: History, restore: Restore = "calls") -> Restored:
    """The additions that the history needs before the model is asked. Raises FenceAwayError."""
    if history.conversation is None or restore == "nothing":
        return Restored(history.bookmark)
    missed = await fence.missed(history.conversation, bookmark=history.bookmark, is_known=_Answers(history).take)
    return _additions(missed, history, restore)


def restored_blocking(fence: Fence, history: History, restore: Restore = "calls") -> Restored:
    """`restored` for a thread."""
    if history.conversation is None or restore == "nothing":
        return Restored(history.bookmark)
    missed = fence.missed_blocking(history.conversation, bookmark=history.bookmark, is_known=_Answers(history).take)
    return _additions(missed, history, restore)


async def rollback_to(fence: Fence, history: History) -> TakenBack:
    """Take back the calls that were made after the end of an earlier history. See `Fence.rollback`.

    A conversation without a fenced call is no error here. The log may have forgotten its calls, and the report says so.
    """
    conversation = _named(history)
    missed = await fence.missed(conversation, bookmark=history.bookmark, is_known=_Answers(history).take)
    try:
        return await fence.rollback(conversation, after=_last_kept(await fence.calls_of(conversation), missed))
    except UnknownConversationError:
        return _of_unknown(conversation)


def rollback_to_blocking(fence: Fence, history: History) -> TakenBack:
    """`rollback_to` for a thread."""
    conversation = _named(history)
    missed = fence.missed_blocking(conversation, bookmark=history.bookmark, is_known=_Answers(history).take)
    try:
        return fence.rollback_blocking(conversation, after=_last_kept(fence.calls_of_blocking(conversation), missed))
    except UnknownConversationError:
        return _of_unknown(conversation)


def _of_unknown(conversation: str) -> TakenBack:
    reason = "the log knows no call of it. Either it has made none, or the log has forgotten them"
    return TakenBack(not_undone=[NotUndone(f"conversation {conversation}", "", reason)])


def _named(history: History) -> str:
    if history.conversation is None:
        raise UsageError("this history names no conversation, so its later calls cannot be found")
    return history.conversation


def _last_kept(calls: Sequence[ListedCall], missed: Missed) -> str | None:
    """The newest call from before the history's end. A transaction is never that, because it may span this end."""
    lost, later, kept = {call.call_id for call in missed.calls}, set[str](), None
    for call in calls:
        if call.call_id in lost or call.outer in later or (later and not call.name):
            later.add(call.call_id)
        elif call.stands and kind_of(call.call_id) != TRANSACTION:
            kept = call.call_id
    return kept


class _Answers:
    """The answers of a history. Models reuse tool_call_ids, so each answer accounts for one call."""

    def __init__(self, history: History) -> None:
        self._left = Counter((_SUFFIX.sub("", tool_call_id), name) for tool_call_id, name in history.answered)

    def take(self, tool_call_id: str, name: str) -> bool:
        self._left[tool_call_id, name] -= 1
        return self._left[tool_call_id, name] >= 0


def _additions(missed: Missed, history: History, restore: Restore) -> Restored:
    said, used = "\n".join(history.said), set(history.tool_call_ids)
    notes: list[str] = []
    calls: list[MissedCall] = []
    for call in missed.calls:
        if call.note in said:
            continue
        if restore == "calls" and call.is_direct and (history.tools is None or call.name in history.tools):
            calls.append(replace(call, tool_call_id=_unused(call.tool_call_id, used)))
        else:
            notes.append(call.note)
    corrections = (note for mark, note in missed.corrections.items() if mark in said)
    notes += (note for note in (*missed.notes, *corrections) if note not in said)
    return Restored(missed.bookmark, calls, "\n".join([_HEADING, *notes]) if notes else "")


def _unused(tool_call_id: str, used: set[str]) -> str:
    names = (f"{tool_call_id}_restored{number}" if number else tool_call_id for number in count())
    name = next(name for name in names if name and name not in used)
    used.add(name)
    return name
