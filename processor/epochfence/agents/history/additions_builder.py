"""Decide how to show a model the tool calls that its chat history has missed. No I/O.

Suppose `book(seat=12)` succeeded, but a crash kept its result out of the history. It is *restored* in the first of
these forms that is possible:

1. The history has the call without a result: fill in the result (`recovered_results`).
2. The model could have made the call itself: insert both call and result (`calls`).
3. Otherwise, add a line such as "book(seat=12) was done" to the *notice*, a text that is appended for the model.

A `call_id` names a call in the log, and a `tool_call_id` names it in the history. A *turn* is a user message and the
response to it. `restored_ids` derives four tool_call_ids from a call_id: for an error or a success, in this turn or an
earlier one. Finding one in the history shows what has been inserted before.

A `MissedCall`'s `note` is its line for the notice.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import NamedTuple

from epochfence.agents.history import matching, notice_lines, restored_ids
from epochfence.agents.history.missed_calls import Audience, Missed, MissedCall, PendingUpdate
from epochfence.agents.history.rules import ModelToolCall


class _NoticeLine(NamedTuple):
    text: str
    tool_call_id: str | None = None
    """The call in the history that the text is about."""


@dataclass(kw_only=True)
class AdditionsBuilder:
    history_text: str
    history_ids: Collection[str]
    """All tool_call_ids in the history."""
    unanswered_calls: list[ModelToolCall]
    has_success: Callable[[MissedCall], bool]
    """Checks whether a call's successful result was restored under its original tool_call_id."""
    restorable_tools: Collection[str] | None
    """The tools that may use forms 1 and 2, or None for all."""
    keeps_ids: bool
    """Whether an inserted call may use its original tool_call_id."""
    can_insert_earlier_calls: bool
    """Whether calls of earlier turns can be inserted before the latest user message."""

    def __post_init__(self) -> None:
        self.recovered_results: list[MissedCall] = []
        self.calls: list[MissedCall] = []
        self._lines: list[_NoticeLine] = []
        self._used_ids: set[str] = set()

    def add(self, missed: Missed) -> None:
        self._used_ids.update(self.history_ids)
        for call in missed.calls:
            self._add_missed_call(call)
        for update in missed.news:
            self._add_state_change(update)

    def _add_missed_call(self, call: MissedCall) -> None:
        if self._is_in_history_text(call.note):
            return
        # `is_closed`: the history shows the call, but with a substitute result such as "Stopped".
        if call.is_closed and self.has_success(call):
            return
        existing_id = call.tool_call_id if call.is_closed else None
        unanswered = next((candidate for candidate in self.unanswered_calls if is_same_call(candidate, call)), None)
        was_inserted_before = not self._used_ids.isdisjoint(restored_ids.list_restored_ids(call.call_id))
        if unanswered is not None and self._can_show_as_tool_call(call):
            self.unanswered_calls.remove(unanswered)
            self.recovered_results.append(call)
        elif was_inserted_before:  # yet it still counts as missed. Inserting it again could duplicate an id.
            self._lines.append(_NoticeLine(_format_notice(call), existing_id))
        else:
            self._add_call_or_notice(call, self._choose_tool_call_id(call), existing_id)

    def _add_state_change(self, update: PendingUpdate) -> None:
        """Insert a call that has succeeded since the model saw it. Other changes, such as an undo, become lines."""
        possible_ids = (*restored_ids.list_restored_ids(update.call_id), update.tool_call_id)
        existing_id = next((candidate for candidate in possible_ids if candidate in self.history_ids), None)
        if not self._is_relevant(update, has_call=existing_id is not None) or self._is_in_history_text(update.note):
            return
        if update.answered is None:
            self._lines.append(_NoticeLine(update.note, existing_id))
            return
        success_id = restored_ids.make_success_id(update.call_id)
        shows_success = not self._used_ids.isdisjoint([success_id, restored_ids.to_earlier_turn_id(success_id)])
        if not shows_success and not self.has_success(update.answered):
            self._add_call_or_notice(update.answered, success_id, existing_id)

    def _add_call_or_notice(self, call: MissedCall, new_id: str, existing_id: str | None) -> None:
        notice = _format_notice(call)
        if not self._can_show_as_tool_call(call) or (call.is_earlier and not self.can_insert_earlier_calls):
            self._lines.append(_NoticeLine(notice, existing_id))
            return
        if call.is_earlier:
            new_id = restored_ids.to_earlier_turn_id(new_id)
        self._used_ids.add(new_id)
        self.calls.append(replace(call, tool_call_id=new_id, note=notice))
        if call.is_closed:  # the history now has this call twice, so a notice links the two
            self._lines.append(_NoticeLine(notice, existing_id))
        elif call.is_earlier:  # it goes before the user's message, where trimming may drop it
            self._lines.append(_NoticeLine(notice))

    def format_lines(self, list_history_calls: Callable[[], Sequence[tuple[str, str]]]) -> list[str]:
        """Return the notice's lines. Each cites its call ("your last call of book"), unless insertions shift it."""
        shifted_tools = {call.name for call in self.calls if call.is_earlier}
        history_calls = list_history_calls() if self._lines else ()
        citable = [(tool_call_id, tool) for tool_call_id, tool in history_calls if tool not in shifted_tools]
        return [notice_lines.prefix_call_reference(line.tool_call_id, line.text, citable) for line in self._lines]

    def copy_for_resent_message(self, calls: Sequence[MissedCall], notice: str) -> tuple[list[MissedCall], list[str]]:
        """Return (copies, notice lines) for the `calls` that are in neither `self.calls` nor `notice`.

        If the user resends "book it", an append-only history has the first attempt's booking only before that message.
        A copy after it keeps the model from booking again.
        """
        inserted_call_ids = {call.call_id for call in self.calls}
        copies = []
        lines = []
        for call in calls:
            if call.call_id in inserted_call_ids or call.note in notice:
                continue
            existing_id = call.tool_call_id if call.tool_call_id in self.history_ids else None
            lines.append(notice_lines.format_earlier_attempt_line(existing_id, call.note))
            if self._can_show_as_tool_call(call):
                ids = (restored_ids.make_restored_id(f"copy {number} of {call.call_id}") for number in count())
                new_id = next(candidate for candidate in ids if candidate not in self.history_ids)
                copies.append(replace(call, tool_call_id=new_id, note=lines[-1], is_closed=True))
        return copies, lines

    def _can_show_as_tool_call(self, call: MissedCall) -> bool:
        is_requested_by_model = call.is_direct  # not made inside another tool or a sub-agent
        return is_requested_by_model and (self.restorable_tools is None or call.name in self.restorable_tools)

    def _choose_tool_call_id(self, call: MissedCall) -> str:
        is_original_free = call.tool_call_id and call.tool_call_id not in self._used_ids
        if self.keeps_ids and is_original_free and not call.is_earlier:
            return call.tool_call_id
        if call.error is None:
            return restored_ids.make_success_id(call.call_id)
        return restored_ids.make_restored_id(call.call_id)

    def _is_in_history_text(self, line: str) -> bool:
        return line in self.history_text or notice_lines.format_earlier_turn_line(line) in self.history_text

    def _is_relevant(self, update: PendingUpdate, *, has_call: bool) -> bool:
        """Some updates are for every history, and others only for one that already mentions the call."""
        if update.audience is Audience.EVERY:
            return True
        is_in_earlier_notice = update.mark in self.history_text  # a notice ends with a mark like "(call 1a2b3c4d)"
        return is_in_earlier_notice or (update.audience is Audience.HAS_CALL and has_call)


def _format_notice(call: MissedCall) -> str:
    return notice_lines.format_earlier_turn_line(call.note) if call.is_earlier else call.note


def is_same_call(model_call: ModelToolCall, call: MissedCall) -> bool:
    return matching.is_same_call(model_call, ModelToolCall(call.tool_call_id, call.name, call.arguments))
