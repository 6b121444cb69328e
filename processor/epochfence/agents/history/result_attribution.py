"""Decide whose results a chat history has, if the model gave several calls the same tool_call_id. No I/O.

    the log        call_0 book(seat=1), timed out and undone | call_0 book(seat=2), returned "ok"
    the history    call_0 book(seat=2): "ok"

Each result goes to the oldest call that can own it. A call that returned a value can own only that value. Any other
call can own any text, because the application may have written it. Here only the arguments rule out the first call.
Without them the second call is restored: a doubt may make the model read a call twice, but must not hide one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from epochfence.agents.history.matching import Wording, shared_fields_match
from epochfence.agents.history.model_messages import NO_EFFECT, is_abort_message
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.clients.outcomes import Committed

Arguments = Mapping[str, Any] | None
"""None if they are unknown."""
SavedResult = tuple[Arguments, Any]
"""The arguments of a tool call in the history, and the content of its result."""


@dataclass(eq=False)
class ToolUse:
    """One tool call of the model. Its result covers all logged calls that it made, including retries."""

    states: Mapping[str, CallState | None]
    """By call_id, oldest first. None if the call has expired."""
    is_direct: bool = True
    """False if an unfenced tool made the calls. The log then has neither that tool's arguments nor its result."""
    arguments: Arguments = None

    @cached_property
    def return_values(self) -> list[Wording]:
        successes = [state for state in self.states.values() if isinstance(state, Committed)]
        return [Wording(parse_json_object(success.payload).get("returned")) for success in successes]

    @cached_property
    def has_expired(self) -> bool:
        return None in self.states.values()

    def may_have(self, arguments: Arguments) -> bool:
        return arguments is None or self.arguments is None or shared_fields_match(arguments, self.arguments)


@dataclass
class Attribution:
    shown_ids: set[str] = field(default_factory=set)
    """The call_ids that should be matched first, because the history has their return values."""
    maybe_shown_ids: set[str] = field(default_factory=set)
    """The call_ids that cannot be ruled out. The model must hear of their rollback, even if they count as lost."""
    masked_ids: set[str] = field(default_factory=set)
    """The call_ids that only look answered, because of a result that may be another call's."""
    absent_ids: set[str] = field(default_factory=set)
    """The call_ids that can own no result. They must not get a spare one, such as the second result of a keyed call."""


class _Claim(NamedTuple):
    """A result that tells the outcome of its owner."""

    result_index: int
    is_confirmed: bool
    """Whether both the arguments and the return value agree."""


def attribute_results(results: Sequence[SavedResult], uses: Sequence[ToolUse]) -> Attribution:
    """Both sequences are oldest first."""
    uses_by_value = _group_by_return_value(uses)
    free = set(uses)
    claims: dict[ToolUse, _Claim] = {}
    looks_answered: set[ToolUse] = set()
    other_texts = {}
    maybe_reworded = {use for use in uses if not use.is_direct}
    maybe_shown = {use for use in uses if not use.is_direct}
    for index, (arguments, content) in enumerate(results):
        wording = Wording(content)
        is_abort = is_abort_message(str(content))
        quoted_values = list(filter(wording.contains, uses_by_value))
        quoted = {use for value in quoted_values for use in uses_by_value[value]}
        matching = {use for value in filter(wording.contains_only, quoted_values) for use in uses_by_value[value]}
        looks_answered.update(uses if is_abort else quoted)
        maybe_shown.update(matching or (use for use in uses if use.return_values))  # a hook may have rewritten it

        eligible = _filter_by_arguments(uses, arguments)
        candidates = [use for use in eligible if use in free and (use in quoted or not use.return_values)]
        is_confirmed = not matching.isdisjoint(candidates) and _are_equal_calls(candidates, arguments)
        if is_confirmed:  # a failed try and its retry are interchangeable, so the success gets the result
            candidates = [use for use in candidates if use in matching or use.has_expired]
        was_refused = not candidates and NO_EFFECT in str(content)  # an invalid call never reaches the log
        if not (quoted or is_abort or was_refused):
            other_texts[index] = arguments
            maybe_reworded.update(eligible)
        if not candidates:
            continue
        owner = candidates[0]
        free.remove(owner)
        if owner in quoted or is_abort:
            claims[owner] = _Claim(index, is_confirmed)

    answered = claims.keys() - _find_doubtful_owners(claims, uses, other_texts, len(results))
    masked_ids = {
        call_id
        for use in looks_answered - answered
        for call_id, state in use.states.items()
        if state is not None and not has_no_effect(state)
    }
    absent_ids = _collect_ids(free - maybe_reworded)
    if any(use.has_expired for use in uses):  # it may have returned anything
        return Attribution(set(), _collect_ids(set(uses)), masked_ids, absent_ids)
    shown = {use for use in answered if use.is_direct and use.return_values}
    return Attribution(_collect_ids(shown), _collect_ids(maybe_shown | shown), masked_ids, absent_ids)


def _group_by_return_value(uses: Sequence[ToolUse]) -> dict[Wording, list[ToolUse]]:
    """Many calls return the same value, which then needs one comparison for each result."""
    distinct_values: dict[frozenset[str], Wording] = {}
    groups: dict[Wording, list[ToolUse]] = {}
    for use in uses:
        for value in use.return_values:
            first_equal = distinct_values.setdefault(frozenset(value.words), value)
            groups.setdefault(first_equal, []).append(use)
    return groups


def _filter_by_arguments(uses: Sequence[ToolUse], arguments: Arguments) -> Sequence[ToolUse]:
    """Arguments that fit no call rule out none, since a framework or a hook may have converted them."""
    eligible = [use for use in uses if use.may_have(arguments)]
    return eligible if any(use.arguments is not None for use in eligible) else uses


def _are_equal_calls(uses: Sequence[ToolUse], arguments: Arguments) -> bool:
    """Return whether the log has all of these arguments, and the calls differ in no other."""
    logged = uses[0].arguments
    if arguments is None or logged is None:
        return False
    has_all = arguments.keys() <= logged.keys() and shared_fields_match(arguments, logged)
    return has_all and all(use.arguments == logged for use in uses)


def _find_doubtful_owners(
    claims: Mapping[ToolUse, _Claim], uses: Sequence[ToolUse], other_texts: Mapping[int, Arguments], result_count: int
) -> set[ToolUse]:
    """Return the owners whose result is out of place. `other_texts` has, by index, the results that tell no outcome."""
    doubtful = set()
    for position, use in enumerate(uses):
        if use not in claims:
            continue
        result_index, is_confirmed = claims[use]
        # The result may be an older, failed call's, if the history is too short to have one for each call.
        is_early = result_count < len(uses) and result_index < position
        if is_early and not is_confirmed and not all(older.return_values for older in uses[:position]):
            doubtful.add(use)
        # A later text that no later call accounts for may be this call's "Stopped".
        later_texts = [arguments for index, arguments in other_texts.items() if index > result_index]
        if is_confirmed:
            later_texts = list(filter(use.may_have, later_texts))
        if later_texts and len(later_texts) > sum(newer not in claims for newer in uses[position:]):
            doubtful.add(use)
    return doubtful


def _collect_ids(uses: set[ToolUse]) -> set[str]:
    return {call_id for use in uses for call_id in use.states}
