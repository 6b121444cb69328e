"""Decide how to show a model the tool calls that its chat history has missed. No I/O.

Suppose `book(seat=12)` succeeded, but a crash kept its result out of the history. It is *restored* in the first of
these forms that is possible:

1. The history has the call without a result: fill in the result (`recovered_results`).
2. The model could have made the call itself: insert both call and result (`calls`).
3. Otherwise, tell the model in a one-line *note*, ending in a mark for the call: "book() was done (call 1a2b3c4d)".

A call that `is_earlier` than the latest user message is inserted before that message. A call `is_closed` if the
application has given it a result of its own, such as "Stopped". A note then links that result to the inserted copy.

A call that the model has seen may also get an *update*: it has since succeeded (form 2 or 3), or was undone (form 3).

A `call_id` names a call in the log, and a `tool_call_id` names it in the history. Generated tool_call_ids are derived
from the call_id, so finding one in the history shows that the call has been inserted before.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import NamedTuple

from epochfence.agents.history import matching, restored_ids
from epochfence.agents.history.call_descriptions import (
    format_earlier_attempt_line,
    format_earlier_turn_line,
    prefix_call_reference,
)
from epochfence.agents.history.missed_calls import Audience, MissedCall, PendingUpdate
from epochfence.agents.history.rules import ModelToolCall


class _Note(NamedTuple):
    text: str
    tool_call_id: str | None = None
    """The call in the history that the text is about."""


@dataclass(kw_only=True)
class AdditionsBuilder:
    """Call `add`, which fills the outputs `recovered_results` and `calls`, and then `format_notes`.

    If the user has resent a message, call `copy_for_resent_message` last.
    """

    history_text: str
    history_ids: Collection[str]
    """All tool_call_ids in the history."""
    unanswered_calls: list[ModelToolCall]
    has_success: Callable[[MissedCall], bool]
    """Checks whether a call's successful result was restored under its original tool_call_id."""
    restorable_tools: Collection[str] | None
    """The tools that may use forms 1 and 2, or None for all."""
    may_reuse_original_ids: bool
    can_insert_into_earlier_turns: bool

    def __post_init__(self) -> None:
        self.recovered_results: list[MissedCall] = []
        self.calls: list[MissedCall] = []
        self._notes: list[_Note] = []
        self._used_ids: set[str] = set()

    def add(self, missed_calls: Sequence[MissedCall], updates: Sequence[PendingUpdate]) -> None:
        self._used_ids.update(self.history_ids)
        for call in missed_calls:
            self._add_missed_call(call)
        for update in updates:
            self._add_update(update)

    def _add_missed_call(self, call: MissedCall) -> None:
        if self._is_in_history_text(call.note):
            return
        if call.is_closed and self.has_success(call):
            return
        existing_id = call.tool_call_id if call.is_closed else None
        unanswered = next((candidate for candidate in self.unanswered_calls if is_same_call(candidate, call)), None)
        is_any_generated_id_used = not self._used_ids.isdisjoint(restored_ids.list_restored_ids(call.call_id))
        if unanswered is not None and self._can_show_as_tool_call(call):
            self.unanswered_calls.remove(unanswered)
            self.recovered_results.append(call)
        elif is_any_generated_id_used:  # a second insertion could duplicate its id, which providers reject
            self._notes.append(_Note(_format_note(call), existing_id))
        else:
            self._add_call_or_note(call, self._choose_tool_call_id(call), existing_id)

    def _add_update(self, update: PendingUpdate) -> None:
        """Insert the call if it has now succeeded. Other updates, such as an undo, become notes."""
        possible_ids = (*restored_ids.list_restored_ids(update.call_id), update.tool_call_id)
        if update.is_repeat:  # it is about that one tool call, and not about the earlier call that was restored
            possible_ids = (update.tool_call_id,)
        existing_id = next((candidate for candidate in possible_ids if candidate in self.history_ids), None)
        if not self._is_relevant(update, has_call=existing_id is not None) or self._is_in_history_text(update.note):
            return
        succeeded_call = update.answered
        if succeeded_call is None:
            self._notes.append(_Note(update.note, existing_id))
            return
        success_id = restored_ids.make_success_id(update.call_id)
        is_id_free = self._used_ids.isdisjoint([success_id, restored_ids.to_earlier_turn_id(success_id)])
        if is_id_free and not self.has_success(succeeded_call):
            self._add_call_or_note(succeeded_call, success_id, existing_id)

    def _add_call_or_note(self, call: MissedCall, new_id: str, existing_id: str | None) -> None:
        note = _format_note(call)
        if not self._can_show_as_tool_call(call) or (call.is_earlier and not self.can_insert_into_earlier_turns):
            self._notes.append(_Note(note, existing_id))
            return
        if call.is_earlier:
            new_id = restored_ids.to_earlier_turn_id(new_id)
        self._used_ids.add(new_id)
        self.calls.append(replace(call, tool_call_id=new_id, note=note))
        if call.is_closed:
            self._notes.append(_Note(note, existing_id))
        elif call.is_earlier:  # it goes before the user's message, where trimming may drop it
            self._notes.append(_Note(note))

    def format_notes(
        self, list_history_calls: Callable[[], Sequence[tuple[str, str]]], tools_by_id: Mapping[str, Sequence[str]]
    ) -> list[str]:
        """Return the notes, each with a reference such as "your last call of book"."""
        # References count a tool's calls, so inserting one into an earlier turn could make them wrong.
        shifted_tools = {call.name for call in self.calls if call.is_earlier}
        history_calls = list_history_calls() if self._notes else ()
        citable = [(tool_call_id, tool) for tool_call_id, tool in history_calls if tool not in shifted_tools]
        return [
            prefix_call_reference(note.tool_call_id, note.text, citable, tools_by_id.get(note.tool_call_id or "", ()))
            for note in self._notes
        ]

    def copy_for_resent_message(
        self, calls: Sequence[MissedCall], notes_text: str
    ) -> tuple[list[MissedCall], list[str]]:
        """Return (copies, notes) for the `calls` that are in neither `self.calls` nor `notes_text`.

        If the user resends "book it", an append-only history has the first attempt's booking only before that message.
        A copy after it keeps the model from booking again.
        """
        inserted_call_ids = {call.call_id for call in self.calls}
        copies = []
        notes = []
        for call in calls:
            if call.call_id in inserted_call_ids or call.note in notes_text:
                continue
            existing_id = call.tool_call_id if call.tool_call_id in self.history_ids else None
            notes.append(format_earlier_attempt_line(existing_id, call.note))
            if self._can_show_as_tool_call(call):
                ids = (restored_ids.make_copy_id(call.call_id, number) for number in count())
                new_id = next(candidate for candidate in ids if candidate not in self.history_ids)
                # The original, further up in the history, has already been closed with a result.
                copies.append(replace(call, tool_call_id=new_id, note=notes[-1], is_closed=True))
        return copies, notes

    def _can_show_as_tool_call(self, call: MissedCall) -> bool:
        """The model must have made the call directly, not through another tool or a sub-agent."""
        return call.is_direct and (self.restorable_tools is None or call.name in self.restorable_tools)

    def _choose_tool_call_id(self, call: MissedCall) -> str:
        is_original_free = call.tool_call_id and call.tool_call_id not in self._used_ids
        if self.may_reuse_original_ids and is_original_free and not call.is_earlier:
            return call.tool_call_id
        if call.error is None:
            return restored_ids.make_success_id(call.call_id)
        return restored_ids.make_error_id(call.call_id)

    def _is_in_history_text(self, note: str) -> bool:
        return note in self.history_text or format_earlier_turn_line(note) in self.history_text

    def _is_relevant(self, update: PendingUpdate, *, has_call: bool) -> bool:
        if update.audience is Audience.EVERY:
            return True
        has_note = update.mark in self.history_text
        return has_note or (update.audience is Audience.HAS_CALL and has_call)


def _format_note(call: MissedCall) -> str:
    return format_earlier_turn_line(call.note) if call.is_earlier else call.note


def is_same_call(model_call: ModelToolCall, call: MissedCall) -> bool:
    return matching.is_same_call(model_call, ModelToolCall(call.tool_call_id, call.name, call.arguments))
