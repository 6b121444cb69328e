"""Reconcile a framework's message history with the calls in the log. See docs/guides/adapters.md.

An agent books a seat and crashes before its messages are saved. Unless the call is added back to the history, the model
may book again. Likewise, it must learn that a booking which it sees has been undone. So a framework adapter:

1. Calls `fetch_additions` before each model request. That reads the log from the history's *bookmark*, the position
   up to which it is known to be current. `_build_additions` turns what was missed into tool calls and a text notice.
2. Adds those to the history, with the new bookmark.
3. Calls `end_turn` after the model's final reply to a user message, which ends that *turn*.

`rollback_to` does the reverse: when the user returns to an earlier message, it undoes the calls made since.

A `call_id` names a call in the log, and a `tool_call_id` names it in the history.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any, Literal, NamedTuple, get_args

from epochfence.agents.fence import Fence
from epochfence.agents.history import matching, notice_lines, restored_ids
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.missed_calls import Audience, ListedCall, Missed, MissedCall, PendingUpdate
from epochfence.agents.history.missed_reader import MissedCallsReader
from epochfence.agents.history.model_messages import FenceAwayError
from epochfence.agents.history.overridden_results import ResultGetter
from epochfence.agents.history.rewind_position import RetainedHistory
from epochfence.agents.history.rewinding import fetch_end_bookmark
from epochfence.agents.history.rules import Message, RequestedCall
from epochfence.agents.history.turn_log import TurnLog
from epochfence.agents.history.turns import Turn
from epochfence.agents.recall import RECALL_TOOL_NAME
from epochfence.agents.scope.accessors import current_model_call
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.conversation_calls import fetch_call_ids_before
from epochfence.calls.rollback import NotUndone, UnknownConversationError
from epochfence.calls.rollback.reports import RollbackReport
from epochfence.errors import UsageError
from epochfence.logger import Logger
from epochfence.protocol.conventions.relations import TRANSACTION
from epochfence.system.attribute_alias import Alias

log = Logger()

Restore = Literal["calls", "notes", "nothing"]
"""How to show missing calls to the model: as its own tool calls, as a text notice, or not at all."""

BOOKMARK = "epochfence_bookmark"
"""The name under which an adapter stores the bookmark in a history."""

_OPERATION_NAME = "the conversation"
_RECALL_HINT = f"The tool {RECALL_TOOL_NAME} gives the arguments and the answer of a call."
_LEGACY_ID_SUFFIX = re.compile(r"_restored\d+$")
"""Version 0.3.0 gave this suffix to the id of a restored call."""


@dataclass(frozen=True)
class History:
    """A framework-independent description of a message history.

    - `conversation`: the conversation id. If None, nothing is restored.
    - `bookmark`: the latest bookmark stored with the history.
    - `answered`: (tool_call_id, tool name) of each result after the bookmark. Omit placeholder results that the
      framework generated for interrupted calls.
    - `said`: the text of user and tool messages. Notices found in it are not repeated.
    - `tool_call_ids`: all ids in the history. Providers reject duplicates.
    - `unanswered`: calls without a result. If the log has the result, it is filled in at the original call.
    - `list_calls`: returns (tool_call_id, tool name) of each call the model sees, oldest first. Used only for notices.
    - `turn`: the current turn (see `adapter.turn_of`). It lets notices say that a call belongs to an earlier turn.
    - `begins_run`: whether this is the run's first model request. Only then can the user's message be a resend.

    How calls may be restored:

    - `tools`: the names of the model's tools, or None for any. Calls to other tools are restored as notices.
    - `keeps_ids`: if False, every restored call gets a new id that `restored_ids.is_restored_id` recognizes.
    - `inserts_earlier_calls`: also return earlier turns' calls in the additions, to go before the user's message.

    To avoid restoring a success twice:

    - `successes`: call_ids of successful calls restored after the bookmark under their original tool_call_ids.
    - `has_answer`: checks whether a success was already filled in, for histories that cannot store `successes`.

    To detect a result such as "Stopped" or "Denied" for a call that did run:

    - `answers_to`: returns the result contents for a tool_call_id, except those known to come from the fence.
    - `bypassed`: tool_call_ids of new results that may not come from the tool.

    For `rollback_to`:

    - `messages`: the messages starting at the bookmark, or all of them if there is none.
    - `has_all_calls`: whether the framework itself stored every message from the start.
    """

    conversation: str | None
    bookmark: str | None = None
    answered: Sequence[tuple[str, str]] = ()
    seen_results = Alias[Sequence[tuple[str, str]]]("answered")
    said: Sequence[str] = ()
    visible_texts = Alias[Sequence[str]]("said")
    tool_call_ids: Collection[str] = ()
    tools: Collection[str] | None = None
    unanswered: Sequence[RequestedCall] = ()
    unanswered_calls = Alias[Sequence[RequestedCall]]("unanswered")
    keeps_ids: bool = True
    successes: Collection[str] = ()
    restored_success_ids = Alias[Collection[str]]("successes")
    turn: Turn | None = None
    inserts_earlier_calls: bool = False
    has_answer: Callable[[MissedCall], bool] | None = None
    has_result = Alias[Callable[[MissedCall], bool] | None]("has_answer")
    messages: Sequence[Message[Any]] = ()
    has_all_calls: bool = False
    answers_to: ResultGetter | None = None
    get_unverified_results = Alias[ResultGetter | None]("answers_to")
    begins_run: bool = False
    is_first_request = Alias[bool]("begins_run")
    bypassed: Collection[str] = ()
    unverified_result_ids = Alias[Collection[str]]("bypassed")
    list_calls: Callable[[], Sequence[tuple[str, str]]] = tuple


@dataclass(frozen=True)
class Restored:
    """What to add to a history. Store `bookmark` together with the additions.

    - `note`: a notice to append to the latest user or tool message, or "".
    - `calls`: calls to add, with their results.
    - `in_place`: results for calls in `History.unanswered_calls`.

    Results must go through the framework's tool output hooks. If they cannot, send `describe_without_result(call)`.
    """

    bookmark: str | None = None
    calls: list[MissedCall] = field(default_factory=list)
    note: str = ""
    notice = Alias[str]("note")
    in_place: list[MissedCall] = field(default_factory=list)
    recovered_results = Alias[list[MissedCall]]("in_place")
    can_recall: bool = False
    """Whether the model has the tool returned by `recall_tool`."""

    def with_calls_as_notice(self) -> "HistoryAdditions":
        """Return a copy with the calls moved into the notice, for providers that reject injected tool calls."""
        return replace(self.with_notice_lines([call.notice for call in self.calls]), calls=[])

    def with_notice_lines(self, lines: Sequence[str]) -> "HistoryAdditions":
        """Return a copy with these lines appended to the notice, without duplicates."""
        # Strip the header line and the hint. Both are added back below.
        existing_lines = [line for line in self.notice.splitlines()[1:] if line != _RECALL_HINT]
        all_lines = list(dict.fromkeys([*existing_lines, *lines]))
        if all_lines and self.can_recall:
            all_lines.append(_RECALL_HINT)
        return replace(self, note=history_rules.build_notice(all_lines))

    def pair_with_results(self, unanswered: Sequence[RequestedCall]) -> list[tuple[RequestedCall, MissedCall | None]]:
        """Pair each unanswered call with its match in `recovered_results`, or with None if it needs a placeholder."""
        calls: list[MissedCall | None] = [None] * len(unanswered)
        for call in self.recovered_results:
            free_indexes = (index for index, assigned in enumerate(calls) if assigned is None)
            calls[next(index for index in free_indexes if _is_same_call(unanswered[index], call))] = call
        return list(zip(unanswered, calls, strict=True))

    def describe_without_result(self, call: MissedCall) -> str:
        """Return the text that replaces a result which did not pass the framework's tool output hooks."""
        lines = [call.notice, "Its answer is left out."]
        if self.can_recall:
            lines.append(_RECALL_HINT)
        return "\n".join(lines)

    # Released names.
    as_note = with_calls_as_notice
    with_lines = with_notice_lines
    for_each = pair_with_results
    left_out = describe_without_result


HistoryAdditions = Restored


def warn_hook_failed(call: MissedCall, error: Exception) -> None:
    """Log an exception from a tool output hook. Propagating it would make every later turn fail the same way."""
    message = "a hook for tool output has refused a restored answer, so the model is told the call without its answer"
    log.warning(message, tool=call.tool, call_id=call.call_id, error=type(error).__name__)


def validate_mode(restore: Restore) -> Restore:
    """Validate and return an adapter's `restore` option. Raises UsageError."""
    if restore not in get_args(Restore):
        raise UsageError(f'restore must be "calls", "notes" or "nothing", not {restore!r:.40}')
    return restore


async def fetch_additions(fence: Fence, history: History, restore: Restore = "calls") -> HistoryAdditions:
    """Fetch what the history needs before the next model request. Raises FenceAwayError and SupersededError."""
    if query := _prepare_missed_query(fence, history, restore):
        return _build_additions(await fence._bridge.run(query, _OPERATION_NAME), history, restore)
    return HistoryAdditions(history.bookmark)


def fetch_additions_blocking(fence: Fence, history: History, restore: Restore = "calls") -> HistoryAdditions:
    """Blocking version of `fetch_additions`."""
    if query := _prepare_missed_query(fence, history, restore):
        return _build_additions(fence._bridge.run_blocking(query, _OPERATION_NAME), history, restore)
    return HistoryAdditions(history.bookmark)


def _prepare_missed_query(fence: Fence, history: History, restore: Restore) -> Callable[[], Any] | None:
    """Return the async function to run on the fence's loop, or None if the log is not needed."""
    if history.conversation is None:
        return None
    if restore == "nothing":
        return _prepare_turn_start(fence, history)
    return partial(
        fence._create_missed_reader().read_for_history,
        history.conversation,
        history.bookmark,
        _ResultMatcher(history).consume,
        history.turn,
        has_open_calls=bool(history.unanswered_calls),
        answered_ids={tool_call_id for tool_call_id, _ in _count_results(history)},
        get_results=history.get_unverified_results,
        stopped=fence._bridge.step_outcomes.cancelled_model_calls,
        is_first_request=history.is_first_request,
        unverified_result_ids=history.unverified_result_ids,
    )


def _prepare_turn_start(fence: Fence, history: History) -> Callable[[], Any] | None:
    """With `restore="nothing"`, still record the start of turns that have explicit ids, since rollbacks need them."""
    turn = history.turn
    turn_log = _create_turn_log(fence, history, history.bookmark)
    if turn_log is None or turn is None or not turn.is_declared:
        return None
    exclusive_run = turn.exclusive_run  # set if the application lets a newer run supersede this one
    if exclusive_run is not None:
        exclusive_run.raise_if_superseded()
    is_new_run = exclusive_run is not None and exclusive_run.conversation is None  # set when it begins

    async def begin() -> Missed:
        await turn_log.begin()
        return Missed(history.bookmark)

    return begin if turn.is_unanswered or is_new_run else None


async def end_turn(fence: Fence, history: History, bookmark: str | None, *, reply: str | None = None) -> None:
    """Record that the model gave its final reply to the request that carried `bookmark`.

    Pass the text as `reply` if `history` does not contain it yet. It is used later to detect whether the application
    stored the turn. An unavailable log is ignored so that the reply is not lost; the turn's calls are then restored
    again later. Raises SupersededError, without recording anything, if the run was superseded.
    """
    if turn_log := _create_turn_log(fence, history, bookmark):
        with suppress(FenceAwayError):
            await fence._bridge.run(partial(turn_log.end, reply), _OPERATION_NAME)


def end_turn_blocking(fence: Fence, history: History, bookmark: str | None, *, reply: str | None = None) -> None:
    """Blocking version of `end_turn`."""
    if turn_log := _create_turn_log(fence, history, bookmark):
        with suppress(FenceAwayError):
            fence._bridge.run_blocking(partial(turn_log.end, reply), _OPERATION_NAME)


def _create_turn_log(fence: Fence, history: History, bookmark: str | None) -> TurnLog | None:
    is_sub_agent = current_model_call() is not None
    if history.conversation is None or history.turn is None or is_sub_agent:
        return None
    agent_prefix = fence.qualify_name("")
    return TurnLog(fence._bridge.runtime.log, agent_prefix, history.conversation, history.turn, bookmark)


async def rollback_to(fence: Fence, history: History) -> RollbackReport:
    """Roll back the calls made after the end of an earlier history. See `Fence.rollback`.

    An unknown conversation is reported rather than raised: it may have made no fenced calls, or they may have expired.
    Raises UsageError, without undoing anything, if the history's end cannot be located in the log.
    """
    conversation = _require_conversation(history)
    query = partial(_fetch_later_calls, fence._create_missed_reader(), history)
    missed = await fence._bridge.run(query, _OPERATION_NAME)
    try:
        calls = await fence.calls_of(conversation)
        return await fence.rollback(conversation, after=_find_last_retained_call(calls, missed))
    except UnknownConversationError:
        return _build_unknown_conversation_report(conversation)


def rollback_to_blocking(fence: Fence, history: History) -> RollbackReport:
    """Blocking version of `rollback_to`."""
    conversation = _require_conversation(history)
    query = partial(_fetch_later_calls, fence._create_missed_reader(), history)
    missed = fence._bridge.run_blocking(query, _OPERATION_NAME)
    try:
        calls = fence.calls_of_blocking(conversation)
        return fence.rollback_blocking(conversation, after=_find_last_retained_call(calls, missed))
    except UnknownConversationError:
        return _build_unknown_conversation_report(conversation)


async def check_rewind(fence: Fence, history: History) -> None:
    """Raise the UsageError that `rollback_to` would raise for this history. It changes nothing."""
    await fence._bridge.run(partial(_fetch_end_bookmark, fence._create_missed_reader(), history), _OPERATION_NAME)


async def _fetch_end_bookmark(reader: MissedCallsReader, history: History) -> str | None:
    conversation = _require_conversation(history)
    texts = None if history.turn is None else history.turn.get_digests()
    salted_texts = None if texts is None else texts.with_salt(conversation)
    retained = RetainedHistory(salted_texts, _count_results(history), history.messages, history.has_all_calls)
    return await fetch_end_bookmark(reader, conversation, history.bookmark, retained)


async def _fetch_later_calls(reader: MissedCallsReader, history: History) -> Missed:
    conversation = _require_conversation(history)
    is_sub_agent = reader.site is not None and reader.site.model_calls
    if is_sub_agent:  # it runs within a single turn, so matching its results is enough
        return await reader.read_for_history(conversation, history.bookmark, _ResultMatcher(history).consume, turn=None)
    end_bookmark = await _fetch_end_bookmark(reader, history)
    if end_bookmark is None:
        return Missed()
    missed = await reader.read_for_history(conversation, end_bookmark, is_known=lambda _id, _name: False, turn=None)
    # A later turn that reuses a deduplication key lists the earlier call again. That call must not be rolled back.
    retained_ids = await fetch_call_ids_before(reader.runtime.log, reader.agent, conversation, end_bookmark)
    return replace(missed, calls=[call for call in missed.calls if call.call_id not in retained_ids])


def _build_unknown_conversation_report(conversation: str) -> RollbackReport:
    reason = "the log knows no call of it. Either it has made none, or the log has forgotten them"
    return RollbackReport(not_undone=[NotUndone(f"conversation {conversation}", "", reason)])


def _require_conversation(history: History) -> str:
    if history.conversation is None:
        raise UsageError(
            "this history names no conversation, so its later calls cannot be found. Pass the conversation id that "
            "the agent ran with"
        )
    return history.conversation


def _find_last_retained_call(calls: Sequence[ListedCall], missed: Missed) -> str | None:
    """Return the last call still in effect before the history's end. Skip transactions, which may span that point."""
    missed_ids = {call.call_id for call in missed.calls}
    later_ids = set[str]()
    last_retained_id = None
    for call in calls:
        has_later_parent = call.parent_id in later_ids
        # The application's own calls have no `name` and appear in no history, so only their order can decide.
        if call.call_id in missed_ids or has_later_parent or (later_ids and not call.name):
            later_ids.add(call.call_id)
        elif call.may_have_effect and parse_call_kind(call.call_id) != TRANSACTION:
            last_retained_id = call.call_id
    return last_retained_id


def _count_results(history: History) -> Counter[tuple[str, str]]:
    return Counter((_LEGACY_ID_SUFFIX.sub("", tool_call_id), name) for tool_call_id, name in history.seen_results)


class _ResultMatcher:
    """Matches logged calls to a history's results. Models reuse tool_call_ids, so each result matches only once."""

    def __init__(self, history: History) -> None:
        self._unmatched = _count_results(history)
        self._may_lack_names = history.turn is not None and history.turn.is_declared
        """If the provider stores the calls server-side, the history's results have no tool names."""

    def consume(self, tool_call_id: str, name: str) -> bool:
        if self._may_lack_names and self._unmatched[tool_call_id, ""] > 0:
            name = ""
        self._unmatched[tool_call_id, name] -= 1
        return self._unmatched[tool_call_id, name] >= 0


def _build_additions(missed: Missed, history: History, restore: Restore) -> HistoryAdditions:
    builder = _AdditionsBuilder(missed, history, restore)
    for call in missed.calls:
        builder.add_missing_call(call)
    for update in missed.updates:
        builder.add_state_change(update)
    return _repeat_for_resent_message(builder.build(), missed.earlier_attempt_calls, history, restore)


class _NoticeLine(NamedTuple):
    text: str
    tool_call_id: str | None = None
    """The call in the history that the text is about."""


class _AdditionsBuilder:
    """Restores each call in the best form possible: a result filled in, else a whole call, else a notice line."""

    def __init__(self, missed: Missed, history: History, restore: Restore) -> None:
        self._history = history
        self._restores_calls = restore == "calls"
        # Avoid scanning the whole history when there is nothing to report.
        has_updates = bool(missed.calls or missed.updates)
        self._history_text = "\n".join(history.visible_texts) if has_updates else ""
        self._used_ids: set[str] = set(history.tool_call_ids) if has_updates else set()
        self._unanswered = list(history.unanswered_calls)
        self._additions = HistoryAdditions(missed.bookmark, can_recall=RECALL_TOOL_NAME in (history.tools or ()))
        self._lines: list[_NoticeLine] = []

    def add_missing_call(self, call: MissedCall) -> None:
        history = self._history
        if _is_already_reported(call.notice, self._history_text):
            return
        if call.has_other_result and _has_success(history, call):
            return
        model_call = next((candidate for candidate in self._unanswered if _is_same_call(candidate, call)), None)
        existing_id = call.tool_call_id if call.has_other_result else None
        if model_call is not None and self._restores_calls and _is_callable_by_model(history, call):
            self._unanswered.remove(model_call)
            self._additions.recovered_results.append(call)
        elif _was_restored_before(call, self._used_ids):
            self._lines.append(_NoticeLine(_format_notice(call), existing_id))
        else:
            new_id = _choose_tool_call_id(
                call, self._used_ids, keeps_id=history.keeps_ids and not call.is_from_earlier_turn
            )
            self._add_call_or_notice(call, new_id, existing_id)

    def add_state_change(self, update: PendingUpdate) -> None:
        """Add a pending call that has now succeeded. Any other change, such as an undo, goes into the notice."""
        existing_id = _find_id_in_history(update, self._history)
        success_id = restored_ids.make_success_id(update.call_id)
        is_restored = not self._used_ids.isdisjoint([success_id, restored_ids.to_earlier_turn_id(success_id)])
        is_relevant = _needs_update(update, self._history_text, has_call=existing_id is not None)
        if not is_relevant or _is_already_reported(update.notice, self._history_text):
            return
        success = update.succeeded_call
        if success is None:
            self._lines.append(_NoticeLine(update.notice, existing_id))
        elif not is_restored and not _has_success(self._history, success):
            self._add_call_or_notice(success, success_id, existing_id)

    def _add_call_or_notice(self, call: MissedCall, new_id: str, existing_id: str | None) -> None:
        notice = _format_notice(call)
        if not self._restores_calls or not _can_insert_call(self._history, call):
            self._lines.append(_NoticeLine(notice, existing_id))
            return
        if call.is_from_earlier_turn:
            new_id = restored_ids.to_earlier_turn_id(new_id)
        self._used_ids.add(new_id)
        self._additions.calls.append(replace(call, tool_call_id=new_id, note=notice))
        if call.has_other_result:  # the history now has this call twice, so a notice links the two
            self._lines.append(_NoticeLine(notice, existing_id))
        elif call.is_from_earlier_turn:  # it goes before the user's message, where trimming may drop it
            self._lines.append(_NoticeLine(notice))

    def build(self) -> HistoryAdditions:
        # Notices cite positions ("your last call of book"). Omit those that newly inserted calls would shift.
        shifted_tools = {call.name for call in self._additions.calls if call.is_from_earlier_turn}
        visible_calls = self._history.list_calls() if self._lines else ()
        calls = [(tool_call_id, tool) for tool_call_id, tool in visible_calls if tool not in shifted_tools]
        lines = [notice_lines.prefix_call_reference(line.tool_call_id, line.text, calls) for line in self._lines]
        return self._additions.with_notice_lines(lines)


def _repeat_for_resent_message(
    additions: HistoryAdditions, calls: Sequence[MissedCall], history: History, restore: Restore
) -> HistoryAdditions:
    """If the user resends "book it", an append-only history has the booking only before that message. Add it after."""
    restored_call_ids = {call.call_id for call in additions.calls}
    copies = []
    lines = []
    for call in calls:
        if call.call_id in restored_call_ids or call.notice in additions.notice:
            continue
        existing_id = call.tool_call_id if call.tool_call_id in history.tool_call_ids else None
        lines.append(notice_lines.format_earlier_attempt_line(existing_id, call.notice))
        if restore == "calls" and _is_callable_by_model(history, call):
            ids = (restored_ids.make_restored_id(f"copy {number} of {call.call_id}") for number in count())
            new_id = next(candidate for candidate in ids if candidate not in history.tool_call_ids)
            copies.append(replace(call, tool_call_id=new_id, note=lines[-1], is_closed=True))
    return replace(additions, calls=[*copies, *additions.calls]).with_notice_lines(lines)


def _format_notice(call: MissedCall) -> str:
    return notice_lines.format_earlier_turn_line(call.notice) if call.is_from_earlier_turn else call.notice


def _has_success(history: History, call: MissedCall) -> bool:
    return call.call_id in history.restored_success_ids or (history.has_result is not None and history.has_result(call))


def _is_already_reported(sentence: str, history_text: str) -> bool:
    return sentence in history_text or notice_lines.format_earlier_turn_line(sentence) in history_text


def _can_insert_call(history: History, call: MissedCall) -> bool:
    can_precede_user_message = history.inserts_earlier_calls and history.turn is not None and history.turn.is_unanswered
    is_from_current_turn = not call.is_from_earlier_turn
    return _is_callable_by_model(history, call) and (is_from_current_turn or can_precede_user_message)


def _is_callable_by_model(history: History, call: MissedCall) -> bool:
    is_requested_by_model = call.is_direct  # not made inside another tool or a sub-agent
    return is_requested_by_model and (history.tools is None or call.name in history.tools)


def _is_same_call(model_call: RequestedCall, call: MissedCall) -> bool:
    return matching.is_same_call(model_call, RequestedCall(call.tool_call_id, call.name, call.arguments))


def _was_restored_before(call: MissedCall, used_ids: Collection[str]) -> bool:
    return any(restored_id in used_ids for restored_id in restored_ids.list_restored_ids(call.call_id))


def _choose_tool_call_id(call: MissedCall, used_ids: Collection[str], *, keeps_id: bool) -> str:
    if keeps_id and call.tool_call_id and call.tool_call_id not in used_ids:
        return call.tool_call_id
    if call.error is None:
        return restored_ids.make_success_id(call.call_id)
    return restored_ids.make_restored_id(call.call_id)


def _find_id_in_history(update: PendingUpdate, history: History) -> str | None:
    ids = (*restored_ids.list_restored_ids(update.call_id), update.tool_call_id)
    return next((tool_call_id for tool_call_id in ids if tool_call_id in history.tool_call_ids), None)


def _needs_update(update: PendingUpdate, history_text: str, *, has_call: bool) -> bool:
    call_tag = update.call_tag  # such as "(call 1a2b3c4d)", which an earlier notice would contain
    if update.audience is Audience.EVERY or call_tag in history_text:
        return True
    return update.audience is Audience.HAS_CALL and has_call


# Released names.
checked = validate_mode
restored = fetch_additions
restored_blocking = fetch_additions_blocking
