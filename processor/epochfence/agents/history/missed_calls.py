"""Find what a model has missed about its tool calls, and format it for the adapters.

Before each model request, `MissedCallsReader` compares the chat history with the conversation's ledger (its append-only
list of calls), starting at the *bookmark*, a cursor saved with the history. It reports:

- a `MissedCall` for each call whose result is *lost* (not in the history). For example, `book(seat=12)` succeeded and
  the process crashed before saving the result.
- a `PendingUpdate` for each call whose state changed since the model last saw it, such as an undone booking.

A request's `path` lists the model tool calls that enclose it; each sub-agent adds one. Its `tool_depth` is the path
length at the innermost enclosing fenced tool, or 0 if there is none.
"""

import json
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cache
from itertools import filterfalse
from typing import Any, NamedTuple

from epochfence.agents.history.model_messages import (
    NotDone,
    build_aborted_error,
    describe_completion,
    describe_retried_call,
)
from epochfence.agents.history.overridden_results import (
    ResultGetter,
    fetch_overridden_ids,
    find_bypassed_requests,
    select_requests_to_check,
)
from epochfence.agents.history.rules import DO_NOT_REPEAT, format_redacted_call, list_restored_ids
from epochfence.agents.history.step_outcomes import StepOutcomes
from epochfence.agents.history.turn_log import TurnLog
from epochfence.agents.history.turns import Turn
from epochfence.agents.result_conversion import deserialize_result_for_model
from epochfence.agents.scope.call_sites import CallSite, short_hash
from epochfence.agents.tool_options import FencedTool
from epochfence.calls import TAKEN_BACK, Calls
from epochfence.calls.advice.texts import describe_rollback
from epochfence.calls.call_log import TRANSACTION, has_no_effect, parse_call_kind, parse_json_object
from epochfence.calls.conversations import (
    Seen,
    Unseen,
    attach_parent_undo,
    count_seen_entries,
    fetch_calls,
    read_pending_records,
)
from epochfence.calls.exclusive_runs import ExclusiveRun, drop_superseded_requests
from epochfence.calls.rollback import find_first_requests
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Kept
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import is_finishing
from epochfence.protocol.conventions.request_metadata import ModelCallRef, RequestView

IsKnown = Callable[[str, str], bool]
"""Takes a tool_call_id and a tool name, and returns whether the history has a result for that call."""
CallPath = Sequence[ModelCallRef]
_IsModelCallMissing = Callable[[ledgers.CallRequested | RequestView], bool]

_MAX_ARGUMENT_CHARS = 2_000
_STEP_ADVICE = " That was earlier in this conversation. Do not repeat it for the same request."
"""Calls made in `fence.step` have no turn, so the advice must suit both a retry and a new request."""


def assume_known(_tool_call_id: str, _name: str) -> bool:
    """The default `IsKnown`. With it, the fence's own tracking decides which `fence.step` calls are lost."""
    return True


@dataclass(frozen=True)
class MissedCall:
    """A call that is missing from the history and whose effect exists or may exist.

    `name` and `tool_call_id` are as the model sent them. Either `answer` holds the tool's result or `error` is set.
    `note` describes the call without any strings from its result or arguments. `is_direct` is False for a call made
    inside another tool or a sub-agent; the model never requested it, so report it through `note`.
    """

    call_id: str
    tool: str
    name: str
    tool_call_id: str
    arguments: dict[str, Any]
    answer: Any
    error: NotDone | None
    is_direct: bool
    note: str
    is_earlier: bool = False
    """Whether it predates the latest user message. If so, do not present it as the response to that message."""
    is_closed: bool = False
    """Whether the history has the call elsewhere, e.g. with a result such as "Stopped". A notice links the two."""


class Audience(Enum):
    """Which histories should receive an update."""

    EVERY = auto()
    HAS_CALL = auto()
    """Those that contain the call or a notice about it."""
    HAS_NOTE = auto()
    """Those that contain a notice about the call."""


@dataclass(frozen=True)
class PendingUpdate:
    """A one-line update on a call's state.

    - `tool_call_id`: the model call that led to it, if any.
    - `mark`: the tag that ends both texts, such as "(call 1a2b3c4d)".
    - `note`: the text with string arguments redacted.
    - `for_a_tool`: the unredacted text, allowed only in a tool result.
    - `answered`: set if a pending call has succeeded. Restoring this call makes the notice unnecessary.
    """

    call_id: str
    tool_call_id: str | None
    mark: str
    note: str
    for_a_tool: str
    audience: Audience
    answered: MissedCall | None = None


@dataclass(frozen=True)
class Missed:
    """Everything to report to the model before its next request. Store `bookmark` with the history."""

    bookmark: str | None = None
    calls: list[MissedCall] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """The updates in `news` that apply to every history."""
    corrections: dict[str, str] = field(default_factory=dict)
    """The other updates, by call tag. Each applies only to a history that contains its tag."""
    news: list[PendingUpdate] = field(default_factory=list)
    of_earlier_tries: list[MissedCall] = field(default_factory=list)
    """For adapters, when a turn is retried: the successful calls of its earlier attempts that are still in effect."""

    @property
    def text(self) -> str:
        """The missed calls and `notes` as one string, empty if there is nothing to report."""
        return "\n".join([*(call.note for call in self.calls), *self.notes])


class ListedCall(NamedTuple):
    """A call in a conversation. `name` and `tool_call_id` come from the model, and are empty for application calls."""

    call_id: str
    tool: str
    name: str
    tool_call_id: str
    arguments: dict[str, Any]
    stands: bool
    """Whether its effect exists or may exist."""
    outer: str | None
    """The call_id of the parent tool call or transaction."""


@dataclass(frozen=True)
class MissedCallsReader:
    """Reads a conversation for the agent running at `site`. Use it only on the fence's event loop.

    `tools` is keyed by each tool's name in the log.
    """

    runtime: Calls
    tools: Mapping[str, FencedTool]
    site: CallSite | None
    agent: str

    async def read_for_application(
        self, conversation: str, bookmark: str | None, is_known: IsKnown, steps: StepOutcomes
    ) -> Missed:
        """Implement `Fence.missed`, which also covers calls made in `fence.step`."""
        if self.site is not None and self.site.model_calls:
            return await self._read_for_sub_agent(self.site, bookmark, is_known)
        is_model_call_missing = _make_is_missing([], is_known, ())
        has_result = None if is_known is assume_known else cache(is_known)
        bookmarked_ids = []

        def is_missing(entry: RequestView) -> bool | None:
            if not entry.is_step_call:
                return is_model_call_missing(entry)
            lost = steps.is_lost(conversation, entry, has_result)
            if lost is not None:
                bookmarked_ids.append(entry.call_id)
            return lost

        unseen = await self._fetch_unseen(conversation, bookmark, is_missing)
        _report_undos(unseen, lambda logged: logged.request.is_step_call)
        missed = await self._report(conversation, unseen)
        steps.mark_bookmarked(conversation, bookmarked_ids)
        return missed

    async def read_for_history(
        self,
        conversation: str,
        bookmark: str | None,
        is_known: IsKnown,
        turn: Turn | None,
        *,
        has_open_calls: bool = False,
        answered_ids: Container[str | None] = (),
        get_results: ResultGetter | None = None,
        stopped: Container[str] = (),
        is_first_request: bool = False,
        bypassed: Container[str] = (),
    ) -> Missed:
        """Return what an adapter's history is missing.

        - `has_open_calls`: the history has tool calls without results.
        - `answered_ids`, `get_results`: the tool_call_ids that have results, and an accessor for their content.
        - `stopped`: the site ids of model calls whose caller was cancelled.
        - `is_first_request`: this run has not called the model yet.
        - `bypassed`: tool_call_ids whose new result may not come from the tool, such as a user's denial.
        """
        if self.site is not None and self.site.model_calls:
            return await self._read_for_sub_agent(self.site, bookmark, is_known)
        if turn is None:
            unseen = await self._fetch_unseen(conversation, bookmark, _make_is_missing([], is_known, ()))
            return await self._report(conversation, unseen)

        # 1. Read the ledger entries that the history has not seen.
        turn_log = TurnLog(self.runtime.log, self.agent, conversation, turn, bookmark)
        head, start = await turn_log.begin_reading(has_open_calls=has_open_calls)
        if head is None:
            return Missed(start)
        entries = await read_pending_records(self.runtime.log, self.agent, conversation, head, start, turn.run)

        # 2. Match them to the history's results, ignoring results that the application overrode ("Stopped").
        overridden: set[str] = set()
        # Mid-turn, only cancelled calls can be overridden: all other results just came from the fence.
        site_ids = None if turn.is_unanswered else stopped
        if get_results and (requests := select_requests_to_check(entries, self.agent, get_results, site_ids)):
            requests = await turn_log.receipts.filter_unfinished(requests, head)
            overridden = await fetch_overridden_ids(self.runtime.log, requests, get_results)
        denied: set[str] = set()
        if get_results and (requests := find_bypassed_requests(entries, self.agent, bypassed)):
            denied = await fetch_overridden_ids(self.runtime.log, requests, get_results)
        overridden |= denied
        is_missing = _make_is_missing([], is_known, (), overridden)
        if start != bookmark and any(_get_root_tool_call_id(record.entry) in answered_ids for record in entries):
            await self._consume_older_results(start, conversation, head, is_missing)
        unseen = await self._fetch_unseen(conversation, start, is_missing, head, turn.run)
        _report_undos(
            unseen, lambda logged: logged.call.call_id in overridden or turn_log.is_undone_since_stored(logged)
        )

        # 3. Work out which calls belong to earlier turns: by turn id if possible, otherwise by text digests.
        to_report = [*unseen.lost, *unseen.ends]
        earlier = [
            logged
            for logged in to_report
            if turn_log.can_compare_ids(logged) and not turn_log.is_in_current_turn(logged)
        ]
        if not all(map(turn_log.can_compare_ids, [*to_report, *unseen.lost_and_undone])):
            await turn_log.receipts.revoke_lost_turn(start)
            finished_count = await turn_log.receipts.count_finished_entries(head)
            # A summary or an edited reply may still mention calls from finished turns.
            if bookmark is None:
                _report_undos(unseen, lambda logged: logged.number <= finished_count)
            for logged in filterfalse(turn_log.can_compare_ids, to_report):
                is_shown_in_turn = logged.call.call_id in denied and not turn.is_unanswered
                has_older_bookmark = bookmark is not None and logged in unseen.lost
                if not is_shown_in_turn and turn_log.receipts.is_from_earlier_turn(
                    logged, finished_count, has_older_bookmark=has_older_bookmark
                ):
                    earlier.append(logged)
            await turn_log.adopt([logged.call.call_id for logged in unseen.lost if logged not in earlier])
        missed = _set_flags(
            await self._report(conversation, unseen), {logged.call.call_id for logged in earlier}, overridden
        )

        # 4. If this turn is a retry, include the calls of its earlier attempts.
        if is_first_request and turn.is_declared and turn.is_unanswered and not turn.has_restored_calls:
            attempted_ids = await turn_log.fetch_earlier_attempt_ids(head)
            return replace(missed, of_earlier_tries=await self._fetch_successes(conversation, attempted_ids))
        return missed

    async def _fetch_successes(self, conversation: str, call_ids: set[str]) -> list[MissedCall]:
        if not call_ids:
            return []
        calls = await fetch_calls(
            self.runtime.log, self.agent, conversation, lambda request: request.call_id in call_ids
        )
        calls = [await attach_parent_undo(self.runtime.log, logged) for logged in calls]
        in_effect = [logged for logged in calls if isinstance(logged.state, Committed) and logged.undo is None]
        return [_to_missed_call(logged, 0, self.tools.get(logged.call.tool)) for logged in in_effect]

    async def fetch_nested_effects(
        self, conversation: str, path: CallPath, failed_id: str | None
    ) -> tuple[list[str], list[str]]:
        """Describe the calls nested under `path` that will not be undone. Return (succeeded, in doubt)."""

        def is_nested(request: ledgers.CallRequested) -> bool:
            return request.path[: len(path)] == path

        done = []
        in_doubt = []
        for logged in await fetch_calls(self.runtime.log, self.agent, conversation, is_nested):
            tool = self.tools.get(logged.call.tool)
            is_itself = logged.request.is_direct and logged.request.path == path
            if is_itself or tool is None or not logged.may_stand:
                continue
            call = f"{_format_redacted(logged, tool)} {_format_tag(logged)}"
            if isinstance(logged.state, Committed):
                if tool.undo is None or (await attach_parent_undo(self.runtime.log, logged)).undo is None:
                    done.append(call)
            elif logged.call.call_id != failed_id and _may_keep_effect(logged, tool):
                in_doubt.append(call)
        return done, in_doubt

    async def _read_for_sub_agent(self, site: CallSite, bookmark: str | None, is_known: IsKnown) -> Missed:
        """Read the parent's conversation. A sub-agent runs within a single turn, so turns are not tracked."""
        conversation = site.conversation()
        if conversation is None:
            return Missed(bookmark)
        is_missing = _make_is_missing(site.path, is_known, site.model_calls[-1].sub_agent_sites)
        run = site.exclusive_run
        head = None
        if run is not None and run.has_begun_in(self.runtime.log) and run.conversation == conversation:
            head = await run.check()
        unseen = await self._fetch_unseen(conversation, bookmark, is_missing, head)
        return await self._report(conversation, unseen, site.path)

    async def _fetch_unseen(
        self,
        conversation: str,
        bookmark: str | None,
        is_missing: Callable[[RequestView], bool | None],
        head: LedgerHead | None = None,
        run: ExclusiveRun | None = None,
    ) -> Unseen:
        return await self.runtime.unseen(
            conversation,
            bookmark,
            lambda fields: is_missing(RequestView(fields)),
            self.site and self.site.parent_run,
            head,
            run,
        )

    async def _consume_older_results(
        self, bookmark: str | None, conversation: str, head: LedgerHead, is_missing: _IsModelCallMissing
    ) -> None:
        """Match calls before the bookmark first, so that a lost call with a reused id cannot claim their results.

        `is_missing` is called for its side effect: each match consumes one result.
        """
        ledger = self.runtime.log.ledger(ledgers.conversation(conversation))
        seen_count = count_seen_entries(bookmark, head)
        for request in find_first_requests(
            drop_superseded_requests(await ledger.read_records(head), self.agent), self.agent
        ):
            if request.number <= seen_count:
                is_missing(request.entry)

    async def _report(self, conversation: str, unseen: Unseen, parent_path: CallPath = ()) -> Missed:
        """Format the unseen calls, and record in the ledger that they were reported."""
        unseen.lost = [await self.runtime.add_facts(logged) for logged in unseen.lost]
        unseen.ends = [await self.runtime.add_facts(logged) for logged in unseen.ends]
        calls = [_to_missed_call(logged, len(parent_path), self.tools.get(logged.call.tool)) for logged in unseen.lost]
        updates = await self._build_updates(conversation, _draft_updates(unseen, len(parent_path)), parent_path)
        updated_ids = {update.call_id for update in updates}
        in_effect = [
            completed
            for completed in unseen.ends
            if completed.call.call_id in updated_ids and isinstance(completed.state, Committed | Kept)
        ]
        await self.runtime.record_told(conversation, [*unseen.lost, *in_effect])
        notices = [update.note for update in updates if update.audience is Audience.EVERY]
        corrections = {update.mark: update.note for update in updates if update.audience is not Audience.EVERY}
        return Missed(unseen.bookmark, calls, notices, corrections, updates)

    async def _build_updates(
        self, conversation: str, drafts: list["_UpdateDraft"], parent_path: CallPath
    ) -> list[PendingUpdate]:
        paths = await self._fetch_paths(conversation, {draft.logged.call.call_id for draft in drafts})
        updates = []
        for logged, render, audience in drafts:
            path = paths.get(logged.call.call_id, ())
            if parent_path and not _belongs_to_sub_agent(path, parent_path):
                continue
            if parent_path and audience is Audience.EVERY:
                audience = Audience.HAS_CALL  # one tool may run several sub-agents
            tool = self.tools.get(logged.call.tool)
            tool_call_id = path[len(parent_path)].tool_call_id if path else None
            tag = _format_tag(logged)
            notice = f"{render(_format_redacted(logged, tool))} {tag}"
            tool_text = f"{render(_format_unredacted(logged, tool))} {tag}"
            success = None
            if isinstance(logged.state, Committed) and logged.undo is None:
                success = replace(_to_missed_call(logged, len(parent_path), tool), note=notice)
                tool_text = f"{render(_format_unredacted(logged, tool))} {_format_result(logged.state)} {tag}"
            updates.append(PendingUpdate(logged.call.call_id, tool_call_id, tag, notice, tool_text, audience, success))
        return updates

    async def _fetch_paths(self, conversation: str, call_ids: set[str]) -> dict[str, CallPath]:
        """Return the path of each call's latest request, which may predate the bookmark."""
        paths: dict[str, CallPath] = {}
        if not call_ids:
            return paths
        ledger = self.runtime.log.ledger(ledgers.conversation(conversation))
        entries: Any = ledger.iter_newest_first(await ledger.fetch_head())
        async with aclosing(entries):
            async for record in entries:
                entry = record.entry
                if isinstance(entry, ledgers.CallRequested) and entry.call_id in call_ids:
                    paths.setdefault(entry.call_id, entry.path)
                if len(paths) == len(call_ids):
                    break
        return paths


# ---- selecting what to report ----------------------------------------------------------------------------------------


def _get_root_tool_call_id(entry: ledgers.ConversationEntry) -> str | None:
    if not isinstance(entry, ledgers.CallRequested | ledgers.CallReported) or not entry.metadata:
        return None
    path = RequestView(entry.metadata).path
    return str(path[0].tool_call_id) if path else None


def _may_keep_effect(logged: Seen, tool: FencedTool) -> bool:
    """Return whether the effect of a call without a result may never be undone.

    A *finishing* call is retried to completion instead of undone, unless its parent call is undone.
    """
    may_be_kept = is_finishing(logged.call.labels) and logged.request.parent_id is None
    return tool.undo is None or may_be_kept or isinstance(logged.state, Escalated)


def _report_undos(unseen: Unseen, may_know: Callable[[Seen], bool]) -> None:
    """Report the undo of lost calls if the model may have learned of their success some other way."""
    unseen.taken_back += filter(may_know, unseen.lost_and_undone)
    unseen.lost_and_undone = [logged for logged in unseen.lost_and_undone if not may_know(logged)]


def _set_flags(missed: Missed, earlier: Container[str], overridden: Container[str]) -> Missed:
    def flag(call: MissedCall) -> MissedCall:
        return replace(call, is_earlier=call.call_id in earlier, is_closed=call.call_id in overridden)

    updates = [replace(update, answered=update.answered and flag(update.answered)) for update in missed.news]
    return replace(missed, calls=list(map(flag, missed.calls)), news=updates)


class _UpdateDraft(NamedTuple):
    """`render` turns a formatted call, such as `book(seat=12)`, into the update's text."""

    logged: Seen
    render: Callable[[str], str]
    audience: Audience


def _draft_updates(unseen: Unseen, depth: int) -> list[_UpdateDraft]:
    """Draft an update for each completion and undo. `depth` is the reader's sub-agent nesting level."""
    completions = [logged for logged in unseen.ends if _should_report_completion(logged, depth)]
    return [
        *(_UpdateDraft(logged, _make_completion_formatter(logged, unseen), Audience.EVERY) for logged in completions),
        *(_UpdateDraft(logged, _make_undo_formatter(logged), Audience.EVERY) for logged in unseen.taken_back),
        *(_UpdateDraft(logged, _make_undo_formatter(logged), Audience.HAS_NOTE) for logged in unseen.lost_and_undone),
    ]


def _should_report_completion(completed: Seen, depth: int) -> bool:
    """Always report successes. Skip failures nested in a fenced tool, since only that tool's code saw the call."""
    if isinstance(completed.state, Committed):
        return True
    request = completed.request
    if request.has_tool_depth:
        return request.tool_depth <= depth
    return request.parent_id is None or parse_call_kind(request.parent_id) == TRANSACTION


def _make_completion_formatter(logged: Seen, unseen: Unseen) -> Callable[[str], str]:
    if logged.call.call_id in unseen.made_again:
        return describe_retried_call
    return lambda call: describe_completion(call, logged.state, logged.facts)


def _make_undo_formatter(logged: Seen) -> Callable[[str], str]:
    return lambda call: describe_rollback(call, logged.undo)


def _make_is_missing(
    parent_path: CallPath, is_known: IsKnown, current_attempt_sites: Container[str], overridden: Container[str] = ()
) -> _IsModelCallMissing:
    """Build a predicate: is this ledger entry missing from the history of the agent at `parent_path`?

    - `is_known` consumes a result on each match, so it is consulted once per model call.
    - Calls nested in a fenced tool are never lost, because that tool's result covers them.
    - Nor are those in `current_attempt_sites`: this sub-agent or a sibling run by the same tool has them.
    - An `overridden` call is lost despite having a result, unless it has been restored since.
    """
    depth = len(parent_path)
    is_known_by_call: dict[str, bool] = {}
    restored: set[str] = set()

    def is_missing(entry: ledgers.CallRequested | RequestView) -> bool:
        path = entry.path
        if len(path) <= depth or path[:depth] != parent_path or entry.tool_depth > depth:
            return False
        site_id, tool_call_id, name = path[depth]
        model_call = site_id or entry.call_id
        if model_call not in is_known_by_call:
            is_restored = any(is_known(new_id, name) for new_id in list_restored_ids(entry.call_id))
            is_known_by_call[model_call] = (
                is_restored or is_known(tool_call_id, name) or site_id in current_attempt_sites
            )
            if is_restored:
                restored.add(model_call)
        return not is_known_by_call[model_call] or (entry.call_id in overridden and model_call not in restored)

    return is_missing


def _belongs_to_sub_agent(path: CallPath, parent_path: CallPath) -> bool:
    """Compare paths by tool name rather than id, because a sub-agent may keep its history across runs."""
    if len(path) <= len(parent_path):
        return False
    return all(actual.name == expected.name for actual, expected in zip(path, parent_path, strict=False))


# ---- formatting one call ---------------------------------------------------------------------------------------------


def to_listed_call(logged: Seen, tools: Mapping[str, FencedTool], *, stands: bool) -> ListedCall:
    path = logged.request.path
    _, tool_call_id, name = path[0] if path else ("", "", "")
    tool = tools.get(logged.call.tool)
    return ListedCall(
        logged.call.call_id,
        _get_tool_name(logged, tool),
        name,
        tool_call_id,
        _decode_arguments(logged, tool),
        stands,
        logged.request.parent_id,
    )


def find_by_tag(calls: Sequence[Seen], tag: str) -> Seen | None:
    return next((logged for logged in calls if _short_id(logged) in tag), None)


def format_recalled_call(logged: Seen, tools: Mapping[str, FencedTool]) -> str:
    """Describe a call's arguments and outcome, unredacted, for the recall tool."""
    tool = tools.get(logged.call.tool)
    call = _format_unredacted(logged, tool)
    if has_no_effect(logged.state):
        return f"{call} was called, and has no answer. No effect of it stands."
    if not isinstance(logged.state, Committed):
        return f"{call} was called, and has no answer."
    if logged.undo is not None:
        return describe_rollback(call, logged.undo)
    return f"{call} was done. {_format_result(logged.state)}"


def _format_result(success: Committed) -> str:
    return f"Its answer was: {json.dumps(parse_json_object(success.payload).get('returned'), ensure_ascii=False)}"


def _to_missed_call(logged: Seen, depth: int, tool: FencedTool | None) -> MissedCall:
    result = None
    error = None
    if isinstance(logged.state, Committed) and logged.undo is None:
        result = _decode_result(logged.state, tool)
        advice = _STEP_ADVICE if logged.request.is_step_call else DO_NOT_REPEAT
        notice = f"{_format_redacted(logged, tool)} was done.{advice} {_format_tag(logged)}"
    else:
        error = _build_error(logged, tool)
        notice = f"{_format_redacted(logged, tool)} was called. {error} {_format_tag(logged)}"
    # Calls made by application code have no path.
    path = logged.request.path
    _, tool_call_id, name = path[depth] if len(path) > depth else ("", *logged.request.step_tool_call)
    is_direct = len(path) == depth + 1 and logged.request.is_direct
    arguments = _decode_arguments(logged, tool)
    return MissedCall(
        logged.state.call_id,
        _get_tool_name(logged, tool),
        name,
        tool_call_id,
        arguments,
        result,
        error,
        is_direct,
        notice,
    )


def _decode_result(state: Committed, tool: FencedTool | None) -> Any:
    payload = parse_json_object(state.payload)
    if tool is None:
        return payload.get("returned")
    return deserialize_result_for_model(tool, payload, for_framework=True)


def _build_error(logged: Seen, tool: FencedTool | None) -> NotDone:
    """Build the error for a call that was aborted or is being rolled back.

    It omits the exception's message, because notices and restored errors bypass the framework's output hooks.
    """
    state = logged.state
    outcome: Escalated | Compensated | Compensating
    if isinstance(logged.undo, Escalated):
        outcome = type(logged.undo)(state.call_id, state.incarnation, state.epoch, reason=TAKEN_BACK)
    elif logged.undo is not None:
        outcome = Compensating(state.call_id, state.incarnation, state.epoch, TAKEN_BACK)
    elif isinstance(state, Escalated | Compensated | Compensating):
        outcome = state
    else:
        outcome = Compensating(state.call_id, state.incarnation, state.epoch, "unknown")
    return build_aborted_error(_get_tool_name(logged, tool), outcome, replace(logged.facts, is_restored=True))


def _short_id(logged: Seen) -> str:
    return short_hash(f"{logged.state.call_id}@{logged.state.incarnation}")[:8]


def _format_tag(logged: Seen) -> str:
    """Return the suffix that distinguishes notices about otherwise identical calls."""
    return f"(call {_short_id(logged)})"


def _get_tool_name(logged: Seen, tool: FencedTool | None) -> str:
    if tool is None:
        return logged.call.tool
    return tool.name


def _decode_arguments(logged: Seen, tool: FencedTool | None) -> dict[str, Any]:
    arguments = parse_json_object(logged.call.arguments)
    if tool is not None:
        return tool.by_name(arguments)
    return {name: value for name, value in arguments.items() if not name.startswith("@")}


def _format_redacted(logged: Seen, tool: FencedTool | None) -> str:
    return format_redacted_call(_get_tool_name(logged, tool), _decode_arguments(logged, tool))


def _format_unredacted(logged: Seen, tool: FencedTool | None) -> str:
    arguments = json.dumps(_decode_arguments(logged, tool), ensure_ascii=False)
    if len(arguments) > _MAX_ARGUMENT_CHARS:
        arguments = arguments[:_MAX_ARGUMENT_CHARS] + "…"
    return f"{_get_tool_name(logged, tool)}({arguments})"
