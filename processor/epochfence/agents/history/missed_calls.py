"""Find what a model has missed about its tool calls, and format it for the adapters.

Before each model request, `MissedCallsReader` compares the chat history with the conversation's ledger (its append-only
list of calls), starting at the *bookmark*, a cursor saved with the history. It reports:

- a `MissedCall` for each call whose result is *lost* (not in the history). For example, `book(seat=12)` succeeded and
  the process crashed before saving the result.
- a `PendingUpdate` for each call whose state changed since the model last saw it, such as an undone booking.

The reader uses these fields of a ledger entry:

- "path": the model tool calls that enclose the fenced call (`CallPath`). Each sub-agent adds one.
- "direct": whether the fenced call is itself the last call in the path, rather than made by its code.
- "inside": the path length at the innermost enclosing fenced tool, or 0 if there is none.
- "outer": the call_id of the parent tool call or transaction.
"""

import json
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cache
from itertools import filterfalse
from typing import Any, NamedTuple

from epochfence.agents.fenced_call import value_of
from epochfence.agents.history.model_messages import NotDone, end_of_call, given_up, made_again
from epochfence.agents.history.own_answers import (
    AnswersTo,
    closed_by_application,
    find_bypassed_requests,
    requests_to_check,
)
from epochfence.agents.history.rules import DO_NOT_REPEAT, new_ids, without_texts
from epochfence.agents.history.step_outcomes import TOOL_CALL, StepOutcomes
from epochfence.agents.history.turn_log import TurnLog
from epochfence.agents.history.turns import Turn
from epochfence.agents.scope.call_sites import CallSite, short
from epochfence.agents.tool_options import FencedTool
from epochfence.calls import TAKEN_BACK, Calls
from epochfence.calls.advice.texts import describe_rollback
from epochfence.calls.call_log import TRANSACTION, has_no_effect, parse_call_kind, parse_json_object
from epochfence.calls.conversations import (
    IsMissing,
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

IsKnown = Callable[[str, str], bool]
"""Takes a tool_call_id and a tool name, and returns whether the history has a result for that call."""
Path = Sequence[Sequence[str]]
"""One (site id, tool_call_id, tool name) per enclosing model call, outermost first. A site id is a short hash."""

_EXCERPT = 2_000
_OF_A_STEP = " That was earlier in this conversation. Do not repeat it for the same request."
"""Calls made in `fence.step` have no turn, so the advice must suit both a retry and a new request."""


def knows_all(_tool_call_id: str, _name: str) -> bool:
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
class News:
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
    news: list[News] = field(default_factory=list)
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

    calls: Calls
    tools: Mapping[str, FencedTool]
    site: CallSite | None
    agent: str

    async def for_program(
        self, conversation: str, bookmark: str | None, is_known: IsKnown, steps: StepOutcomes
    ) -> Missed:
        """Implement `Fence.missed`, which also covers calls made in `fence.step`."""
        if self.site is not None and self.site.asked:
            return await self._for_sub_agent(self.site, bookmark, is_known)
        is_lost_by_model = _test_for_lost([], is_known, ())
        has_answer = None if is_known is knows_all else cache(is_known)
        covered = []

        def is_lost(entry: dict[str, Any]) -> bool | None:
            if TOOL_CALL not in entry:
                return is_lost_by_model(entry)
            verdict = steps.is_lost(conversation, entry, has_answer)
            if verdict is not None:
                covered.append(entry["call"])
            return verdict

        unseen = await self._unseen(conversation, bookmark, is_lost)
        _tell_undos(unseen, lambda seen: TOOL_CALL in seen.entry)
        missed = await self._in_words(conversation, unseen)
        steps.note_bookmarked(conversation, covered)
        return missed

    async def for_history(
        self,
        conversation: str,
        bookmark: str | None,
        is_known: IsKnown,
        turn: Turn | None,
        *,
        has_open_calls: bool = False,
        answered_ids: Container[str | None] = (),
        answers_to: AnswersTo | None = None,
        stopped: Container[str] = (),
        begins_run: bool = False,
        bypassed: Container[str] = (),
    ) -> Missed:
        """Return what an adapter's history is missing.

        - `has_open_calls`: the history has tool calls without results.
        - `answered_ids`, `get_results`: the tool_call_ids that have results, and an accessor for their content.
        - `stopped`: the site ids of model calls whose caller was cancelled.
        - `is_first_request`: this run has not called the model yet.
        - `bypassed`: tool_call_ids whose new result may not come from the tool, such as a user's denial.
        """
        if self.site is not None and self.site.asked:
            return await self._for_sub_agent(self.site, bookmark, is_known)
        if turn is None:
            unseen = await self._unseen(conversation, bookmark, _test_for_lost([], is_known, ()))
            return await self._in_words(conversation, unseen)

        # 1. Read the ledger entries that the history has not seen.
        turns = TurnLog(self.calls.log, self.agent, conversation, turn, bookmark)
        head, start = await turns.begin_reading(has_open_calls=has_open_calls)
        if head is None:
            return Missed(start)
        entries = await read_pending_records(self.calls.log, self.agent, conversation, head, start, turn.run)

        # 2. Match them to the history's results, ignoring results that the application overrode ("Stopped").
        closed: set[str] = set()
        # Mid-turn, only cancelled calls can be overridden: all other results just came from the fence.
        only = None if turn.is_unanswered else stopped
        if answers_to and (requests := requests_to_check(entries, self.agent, answers_to, only)):
            requests = await turns.texts.of_unended_turns(requests, head)
            closed = await closed_by_application(self.calls.log, requests, answers_to)
        denied: set[str] = set()
        if answers_to and (requests := find_bypassed_requests(entries, self.agent, bypassed)):
            denied = await closed_by_application(self.calls.log, requests, answers_to)
        closed |= denied
        is_lost = _test_for_lost([], is_known, (), closed)
        if start != bookmark and any(_tool_call_id_of(numbered.entry) in answered_ids for numbered in entries):
            await self._match_answers_before(start, conversation, head, is_lost)
        unseen = await self._unseen(conversation, start, is_lost, head, turn.run)
        _tell_undos(unseen, lambda seen: seen.call.call_id in closed or turns.is_undone_since_stored(seen))

        # 3. Work out which calls belong to earlier turns: by turn id if possible, otherwise by text digests.
        told = [*unseen.lost, *unseen.ends]
        earlier = [seen for seen in told if turns.has_ids_for(seen) and not turns.is_present(seen)]
        if not all(map(turns.has_ids_for, [*told, *unseen.lost_and_undone])):
            await turns.texts.revoke_lost_turn(start)
            ended = await turns.texts.entries_of_ended_turns(head)
            # A summary or an edited reply may still mention calls from finished turns.
            if bookmark is None:
                _tell_undos(unseen, lambda seen: seen.number <= ended)
            for seen in filterfalse(turns.has_ids_for, told):
                is_shown_in_turn = seen.call.call_id in denied and not turn.is_unanswered
                has_older_bookmark = bookmark is not None and seen in unseen.lost
                if not is_shown_in_turn and turns.texts.is_earlier(seen, ended, has_older_bookmark=has_older_bookmark):
                    earlier.append(seen)
            await turns.adopt([seen.call.call_id for seen in unseen.lost if seen not in earlier])
        missed = _marked(await self._in_words(conversation, unseen), {seen.call.call_id for seen in earlier}, closed)

        # 4. If this turn is a retry, include the calls of its earlier attempts.
        if begins_run and turn.is_declared and turn.is_unanswered and not turn.has_restored_calls:
            tried = await turns.calls_of_earlier_tries(head)
            return replace(missed, of_earlier_tries=await self._successes_among(conversation, tried))
        return missed

    async def _successes_among(self, conversation: str, call_ids: set[str]) -> list[MissedCall]:
        if not call_ids:
            return []
        found = await fetch_calls(self.calls.log, self.agent, conversation, lambda request: request.call_id in call_ids)
        found = [await attach_parent_undo(self.calls.log, seen) for seen in found]
        standing = [seen for seen in found if isinstance(seen.state, Committed) and seen.undo is None]
        return [_missed_call(seen, 0, self.tools.get(seen.call.tool)) for seen in standing]

    async def standing_within(
        self, conversation: str, path: Path, failed_id: str | None
    ) -> tuple[list[str], list[str]]:
        """Describe the calls nested under `path` that will not be undone. Return (succeeded, in doubt)."""

        def is_within(request: ledgers.CallRequested) -> bool:
            return bool(request.note.get("path", [])[: len(path)] == path)

        done = []
        in_doubt = []
        for seen in await fetch_calls(self.calls.log, self.agent, conversation, is_within):
            tool = self.tools.get(seen.call.tool)
            is_itself = seen.entry["direct"] and seen.entry["path"] == path
            if is_itself or tool is None or not seen.may_stand:
                continue
            call = f"{_without_texts(seen, tool)} {_mark(seen)}"
            if isinstance(seen.state, Committed):
                if tool.undo is None or (await attach_parent_undo(self.calls.log, seen)).undo is None:
                    done.append(call)
            elif seen.call.call_id != failed_id and _may_stay(seen, tool):
                in_doubt.append(call)
        return done, in_doubt

    async def _for_sub_agent(self, site: CallSite, bookmark: str | None, is_known: IsKnown) -> Missed:
        """Read the parent's conversation. A sub-agent runs within a single turn, so turns are not tracked."""
        conversation = site.conversation()
        if conversation is None:
            return Missed(bookmark)
        is_lost = _test_for_lost(site.path, is_known, site.asked[-1].nested)
        run = site.exclusive_run
        head = None
        if run is not None and run.has_begun_in(self.calls.log) and run.conversation == conversation:
            head = await run.check()
        unseen = await self._unseen(conversation, bookmark, is_lost, head)
        return await self._in_words(conversation, unseen, site.path)

    async def _unseen(
        self,
        conversation: str,
        bookmark: str | None,
        is_lost: IsMissing,
        head: LedgerHead | None = None,
        reader: ExclusiveRun | None = None,
    ) -> Unseen:
        return await self.calls.unseen(conversation, bookmark, is_lost, self.site and self.site.outer, head, reader)

    async def _match_answers_before(
        self, bookmark: str | None, conversation: str, head: LedgerHead, is_lost: IsMissing
    ) -> None:
        """Match calls before the bookmark first, so that a lost call with a reused id cannot claim their results.

        `is_missing` is called for its side effect: each match consumes one result.
        """
        ledger = self.calls.log.ledger(ledgers.conversation(conversation))
        received = count_seen_entries(bookmark, head)
        for request in find_first_requests(
            drop_superseded_requests(await ledger.read_records(head), self.agent), self.agent
        ):
            if request.number <= received:
                is_lost(request.entry.to_fields())

    async def _in_words(self, conversation: str, unseen: Unseen, around: Path = ()) -> Missed:
        """Format the unseen calls, and record in the ledger that they were reported."""
        unseen.lost = [await self.calls.add_facts(seen) for seen in unseen.lost]
        unseen.ends = [await self.calls.add_facts(seen) for seen in unseen.ends]
        calls = [_missed_call(seen, len(around), self.tools.get(seen.call.tool)) for seen in unseen.lost]
        news = await self._news_of(conversation, _sentences_of(unseen, len(around)), around)
        told = {one.call_id for one in news}
        standing = [end for end in unseen.ends if end.call.call_id in told and isinstance(end.state, Committed | Kept)]
        await self.calls.record_told(conversation, [*unseen.lost, *standing])
        notes = [one.note for one in news if one.audience is Audience.EVERY]
        corrections = {one.mark: one.note for one in news if one.audience is not Audience.EVERY}
        return Missed(unseen.bookmark, calls, notes, corrections, news)

    async def _news_of(self, conversation: str, sentences: list["_Sentence"], around: Path) -> list[News]:
        paths = await self._paths_of(conversation, {sentence.seen.call.call_id for sentence in sentences})
        news = []
        for seen, words, audience in sentences:
            path = paths.get(seen.call.call_id, ())
            if around and not _is_of_sub_agent(path, around):
                continue
            if around and audience is Audience.EVERY:
                audience = Audience.HAS_CALL  # one tool may run several sub-agents
            tool = self.tools.get(seen.call.tool)
            tool_call_id = path[len(around)][1] if path else None
            mark = _mark(seen)
            note = f"{words(_without_texts(seen, tool))} {mark}"
            for_a_tool = f"{words(_with_texts(seen, tool))} {mark}"
            answered = None
            if isinstance(seen.state, Committed) and seen.undo is None:
                answered = replace(_missed_call(seen, len(around), tool), note=note)
                for_a_tool = f"{words(_with_texts(seen, tool))} {_its_answer(seen.state)} {mark}"
            news.append(News(seen.call.call_id, tool_call_id, mark, note, for_a_tool, audience, answered))
        return news

    async def _paths_of(self, conversation: str, call_ids: set[str]) -> dict[str, Path]:
        """Return the path of each call's latest request, which may predate the bookmark."""
        paths: dict[str, Path] = {}
        if not call_ids:
            return paths
        ledger = self.calls.log.ledger(ledgers.conversation(conversation))
        entries: Any = ledger.iter_newest_first(await ledger.fetch_head())
        async with aclosing(entries):
            async for numbered in entries:
                entry = numbered.entry
                if isinstance(entry, ledgers.CallRequested) and entry.call_id in call_ids:
                    paths.setdefault(entry.call_id, entry.note.get("path", ()))
                if len(paths) == len(call_ids):
                    break
        return paths


# ---- selecting what to report ----------------------------------------------------------------------------------------


def _tool_call_id_of(entry: ledgers.ConversationEntry) -> str | None:
    if isinstance(entry, ledgers.CallRequested | ledgers.CallTold) and entry.note and entry.note.get("path"):
        return str(entry.note["path"][0][1])
    return None


def _may_stay(unanswered: Seen, tool: FencedTool) -> bool:
    """Return whether the effect of a call without a result may never be undone.

    A *finishing* call is retried to completion instead of undone, unless its parent call is undone.
    """
    may_be_kept = is_finishing(unanswered.call.labels) and "outer" not in unanswered.entry
    return tool.undo is None or may_be_kept or isinstance(unanswered.state, Escalated)


def _tell_undos(unseen: Unseen, may_know: Callable[[Seen], bool]) -> None:
    """Report the undo of lost calls if the model may have learned of their success some other way."""
    unseen.taken_back += filter(may_know, unseen.lost_and_undone)
    unseen.lost_and_undone = [seen for seen in unseen.lost_and_undone if not may_know(seen)]


def _marked(missed: Missed, earlier: Container[str], closed: Container[str]) -> Missed:
    def marked(call: MissedCall) -> MissedCall:
        return replace(call, is_earlier=call.call_id in earlier, is_closed=call.call_id in closed)

    news = [replace(one, answered=one.answered and marked(one.answered)) for one in missed.news]
    return replace(missed, calls=list(map(marked, missed.calls)), news=news)


class _Sentence(NamedTuple):
    """`render` turns a formatted call, such as `book(seat=12)`, into the update's text."""

    seen: Seen
    words: Callable[[str], str]
    audience: Audience


def _sentences_of(unseen: Unseen, depth: int) -> list[_Sentence]:
    """Draft an update for each completion and undo. `depth` is the reader's sub-agent nesting level."""
    ends = [seen for seen in unseen.ends if _concerns_model(seen, depth)]
    return [
        *(_Sentence(seen, _of_end(seen, unseen), Audience.EVERY) for seen in ends),
        *(_Sentence(seen, _of_undo(seen), Audience.EVERY) for seen in unseen.taken_back),
        *(_Sentence(seen, _of_undo(seen), Audience.HAS_NOTE) for seen in unseen.lost_and_undone),
    ]


def _concerns_model(end: Seen, depth: int) -> bool:
    """Always report successes. Skip failures nested in a fenced tool, since only that tool's code saw the call."""
    if isinstance(end.state, Committed):
        return True
    if "inside" in end.entry:
        return bool(end.entry["inside"] <= depth)
    return "outer" not in end.entry or parse_call_kind(end.entry["outer"]) == TRANSACTION


def _of_end(seen: Seen, unseen: Unseen) -> Callable[[str], str]:
    if seen.call.call_id in unseen.made_again:
        return made_again
    return lambda call: end_of_call(call, seen.state, seen.facts)


def _of_undo(seen: Seen) -> Callable[[str], str]:
    return lambda call: describe_rollback(call, seen.undo)


def _test_for_lost(
    around: Path, is_known: IsKnown, of_this_try: Container[str], closed: Container[str] = ()
) -> Callable[[dict[str, Any]], bool]:
    """Build a predicate: is this ledger entry missing from the history of the agent at `parent_path`?

    - `is_known` consumes a result on each match, so it is consulted once per model call.
    - Calls nested in a fenced tool are never lost, because that tool's result covers them.
    - Nor are those in `current_attempt_sites`: this sub-agent or a sibling run by the same tool has them.
    - An `overridden` call is lost despite having a result, unless it has been restored since.
    """
    depth = len(around)
    known: dict[str, bool] = {}
    restored: set[str] = set()

    def is_lost(entry: dict[str, Any]) -> bool:
        path = entry.get("path", [])
        if len(path) <= depth or path[:depth] != around or entry["inside"] > depth:
            return False
        site, tool_call_id, name = path[depth]
        model_call = site or entry["call"]
        if model_call not in known:
            is_restored = any(is_known(new_id, name) for new_id in new_ids(entry["call"]))
            known[model_call] = is_restored or is_known(tool_call_id, name) or site in of_this_try
            if is_restored:
                restored.add(model_call)
        return not known[model_call] or (entry["call"] in closed and model_call not in restored)

    return is_lost


def _is_of_sub_agent(path: Path, around: Path) -> bool:
    """Compare paths by tool name rather than id, because a sub-agent may keep its history across runs."""
    if len(path) <= len(around):
        return False
    return all(theirs[2] == ours[2] for theirs, ours in zip(path, around, strict=False))


# ---- formatting one call ---------------------------------------------------------------------------------------------


def listed(seen: Seen, tools: Mapping[str, FencedTool], *, stands: bool) -> ListedCall:
    _, tool_call_id, name = (seen.entry.get("path") or [("", "", "")])[0]
    tool = tools.get(seen.call.tool)
    outer = seen.entry.get("outer")
    return ListedCall(
        seen.call.call_id, _name_of(seen, tool), name, tool_call_id, _arguments(seen, tool), stands, outer
    )


def with_mark(calls: Sequence[Seen], mark: str) -> Seen | None:
    return next((seen for seen in calls if _short_id(seen) in mark), None)


def recalled(seen: Seen, tools: Mapping[str, FencedTool]) -> str:
    """Describe a call's arguments and outcome, unredacted, for the recall tool."""
    tool = tools.get(seen.call.tool)
    call = _with_texts(seen, tool)
    if has_no_effect(seen.state):
        return f"{call} was called, and has no answer. No effect of it stands."
    if not isinstance(seen.state, Committed):
        return f"{call} was called, and has no answer."
    if seen.undo is not None:
        return describe_rollback(call, seen.undo)
    return f"{call} was done. {_its_answer(seen.state)}"


def _its_answer(success: Committed) -> str:
    return f"Its answer was: {json.dumps(parse_json_object(success.payload).get('returned'), ensure_ascii=False)}"


def _missed_call(seen: Seen, depth: int, tool: FencedTool | None) -> MissedCall:
    answer = None
    error = None
    if isinstance(seen.state, Committed) and seen.undo is None:
        answer = _answer_of(seen.state, tool)
        advice = _OF_A_STEP if TOOL_CALL in seen.entry else DO_NOT_REPEAT
        note = f"{_without_texts(seen, tool)} was done.{advice} {_mark(seen)}"
    else:
        error = _error_of(seen, tool)
        note = f"{_without_texts(seen, tool)} was called. {error} {_mark(seen)}"
    # Calls made by application code have no path.
    path = seen.entry.get("path", ())
    _, tool_call_id, name = path[depth] if len(path) > depth else ("", *seen.entry.get(TOOL_CALL, ("", "")))
    is_direct = len(path) == depth + 1 and seen.entry["direct"]
    arguments = _arguments(seen, tool)
    return MissedCall(
        seen.state.call_id, _name_of(seen, tool), name, tool_call_id, arguments, answer, error, is_direct, note
    )


def _answer_of(state: Committed, tool: FencedTool | None) -> Any:
    payload = parse_json_object(state.payload)
    if tool is None:
        return payload.get("returned")
    return value_of(tool, payload, for_framework=True)


def _error_of(seen: Seen, tool: FencedTool | None) -> NotDone:
    """Build the error for a call that was aborted or is being rolled back.

    It omits the exception's message, because notices and restored errors bypass the framework's output hooks.
    """
    state = seen.state
    outcome: Escalated | Compensated | Compensating
    if isinstance(seen.undo, Escalated):
        outcome = type(seen.undo)(state.call_id, state.incarnation, state.epoch, reason=TAKEN_BACK)
    elif seen.undo is not None:
        outcome = Compensating(state.call_id, state.incarnation, state.epoch, TAKEN_BACK)
    elif isinstance(state, Escalated | Compensated | Compensating):
        outcome = state
    else:
        outcome = Compensating(state.call_id, state.incarnation, state.epoch, "unknown")
    return given_up(_name_of(seen, tool), outcome, replace(seen.facts, is_restored=True))


def _short_id(seen: Seen) -> str:
    return short(f"{seen.state.call_id}@{seen.state.incarnation}")[:8]


def _mark(seen: Seen) -> str:
    """Return the suffix that distinguishes notices about otherwise identical calls."""
    return f"(call {_short_id(seen)})"


def _name_of(seen: Seen, tool: FencedTool | None) -> str:
    if tool is None:
        return seen.call.tool
    return tool.name


def _arguments(seen: Seen, tool: FencedTool | None) -> dict[str, Any]:
    logged = parse_json_object(seen.call.arguments)
    if tool is not None:
        return tool.by_name(logged)
    return {name: form for name, form in logged.items() if not name.startswith("@")}


def _without_texts(seen: Seen, tool: FencedTool | None) -> str:
    return without_texts(_name_of(seen, tool), _arguments(seen, tool))


def _with_texts(seen: Seen, tool: FencedTool | None) -> str:
    arguments = json.dumps(_arguments(seen, tool), ensure_ascii=False)
    if len(arguments) > _EXCERPT:
        arguments = arguments[:_EXCERPT] + "…"
    return f"{_name_of(seen, tool)}({arguments})"
