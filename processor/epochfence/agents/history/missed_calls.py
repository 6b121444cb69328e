"""The calls of a conversation in an agent's words. This is the one place that turns `Unseen` into words.

A model learns of a call in one of two forms. A `MissedCall` has an answer or an error, and is restored as a call.
`News` is a sentence for a note. The adapters know these two forms, and not the reasons for them.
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
from epochfence.calls.call_log import TRANSACTION, is_absent, kind_of, read
from epochfence.calls.conversations import (
    IsLost,
    Seen,
    Unseen,
    calls_of,
    entries_before,
    unseen_entries,
    with_undo_around,
)
from epochfence.calls.exclusive_runs import ExclusiveRun, drop_refused_requests
from epochfence.calls.rollback import first_entries
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Kept
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import is_finishing

IsKnown = Callable[[str, str], bool]
Path = Sequence[Sequence[str]]
"""For each model's call around a fenced call, outermost first: its short name, its tool_call_id and its tool."""

_EXCERPT = 2_000
_OF_A_STEP = " That was earlier in this conversation. Do not repeat it for the same request."
"""The fence does not know the turn of a step."""


def knows_all(_tool_call_id: str, _name: str) -> bool:
    """The default `IsKnown`, which leaves it to the fence to tell which calls of steps are lost."""
    return True


@dataclass(frozen=True)
class MissedCall:
    """A call that the history lacks, and whose effect stands or may stand.

    `name` and `tool_call_id` are the model's. `error` is None if the call has an `answer`. `is_direct` is False for a
    call within another tool or a sub-agent: the model has not asked for it, so it is told by `note`. That has no text
    of the answer or the arguments.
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
    """Whether it was made before the user's newest message. It must not be shown as the answer to that."""
    is_closed: bool = False
    """Whether the history has the call at another place, where it does not count. A note then links the two."""


class Audience(Enum):
    """The histories that need a piece of news."""

    EVERY = auto()
    HAS_CALL = auto()
    """A history that has the call, or a note about it."""
    HAS_NOTE = auto()
    """A history that has a note about the call."""


@dataclass(frozen=True)
class News:
    """A sentence about a call. It ends with the call's `mark`.

    `note` has no text of the arguments. `for_a_tool` has them, and may stand only in a tool's answer. `tool_call_id`
    names the model's call which has made this call, or None. `answered` is the call with its answer, if the news is
    that a call under way is done. A history that can restore that call needs no note.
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
    """The news that a model must get before it is asked again. Store `bookmark` with the history."""

    bookmark: str | None = None
    calls: list[MissedCall] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """The sentences of `news` that every history needs."""
    corrections: dict[str, str] = field(default_factory=dict)
    """The mark of a call -> a sentence of `news` that a history needs only if it has the mark."""
    news: list[News] = field(default_factory=list)
    of_earlier_tries: list[MissedCall] = field(default_factory=list)
    """For an adapter: the standing successes of the present turn, if this request begins a retry."""

    @property
    def text(self) -> str:
        """All of it as one note. It is empty if there is nothing to tell."""
        return "\n".join([*(call.note for call in self.calls), *self.notes])


class ListedCall(NamedTuple):
    """A call of a conversation. `name` and `tool_call_id` are the model's, and empty for a call of the program."""

    call_id: str
    tool: str
    name: str
    tool_call_id: str
    arguments: dict[str, Any]
    stands: bool
    """Whether its effect stands or may stand."""
    outer: str | None
    """The call_id of the tool or transaction around it."""


@dataclass(frozen=True)
class MissedCallsReader:
    """Reads a conversation for the agent that runs at `site`. `tools`: by their names in the log."""

    calls: Calls
    tools: Mapping[str, FencedTool]
    site: CallSite | None
    agent: str

    async def for_program(
        self, conversation: str, bookmark: str | None, is_known: IsKnown, steps: StepOutcomes
    ) -> Missed:
        """The answer of `Fence.missed`, which includes the calls of steps. Run it in the fence's event loop."""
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
        """The calls of a model that its history lacks. Run it in the fence's event loop."""
        if self.site is not None and self.site.asked:
            return await self._for_sub_agent(self.site, bookmark, is_known)
        if turn is None:
            unseen = await self._unseen(conversation, bookmark, _test_for_lost([], is_known, ()))
            return await self._in_words(conversation, unseen)

        # 1. Find the entries that the history may lack.
        turns = TurnLog(self.calls.log, self.agent, conversation, turn, bookmark)
        head, start = await turns.begin_reading(has_open_calls=has_open_calls)
        if head is None:
            return Missed(start)
        entries = await unseen_entries(self.calls.log, self.agent, conversation, head, start, turn.run)

        # 2. Match them with its answers, apart from those that the application has written.
        closed: set[str] = set()
        only = None if turn.is_unanswered else stopped  # within a turn, the other answers have just come from the fence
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

        # 3. Tell the calls of the present turn from those of earlier turns.
        told = [*unseen.lost, *unseen.ends]
        earlier = [seen for seen in told if turns.has_ids_for(seen) and not turns.is_present(seen)]
        if not all(map(turns.has_ids_for, [*told, *unseen.lost_and_undone])):
            await turns.texts.revoke_lost_turn(start)
            ended = await turns.texts.entries_of_ended_turns(head)
            if bookmark is None:  # a summary or an edited reply may still speak of the calls of ended turns
                _tell_undos(unseen, lambda seen: seen.number <= ended)
            for seen in filterfalse(turns.has_ids_for, told):
                is_shown_in_turn = seen.call.call_id in denied and not turn.is_unanswered
                has_older_bookmark = bookmark is not None and seen in unseen.lost
                if not is_shown_in_turn and turns.texts.is_earlier(seen, ended, has_older_bookmark=has_older_bookmark):
                    earlier.append(seen)
            await turns.adopt([seen.call.call_id for seen in unseen.lost if seen not in earlier])
        missed = _marked(await self._in_words(conversation, unseen), {seen.call.call_id for seen in earlier}, closed)

        # 4. A retry gets the calls of its earlier tries.
        if begins_run and turn.is_declared and turn.is_unanswered and not turn.has_restored_calls:
            tried = await turns.calls_of_earlier_tries(head)
            return replace(missed, of_earlier_tries=await self._successes_among(conversation, tried))
        return missed

    async def _successes_among(self, conversation: str, call_ids: set[str]) -> list[MissedCall]:
        if not call_ids:
            return []
        found = await calls_of(self.calls.log, self.agent, conversation, lambda request: request.call_id in call_ids)
        found = [await with_undo_around(self.calls.log, seen) for seen in found]
        standing = [seen for seen in found if isinstance(seen.state, Committed) and seen.undo is None]
        return [_missed_call(seen, 0, self.tools.get(seen.call.tool)) for seen in standing]

    async def standing_within(
        self, conversation: str, path: Path, failed_id: str | None
    ) -> tuple[list[str], list[str]]:
        """The other calls within a model's call that no undo will reach: those that are done, and those in doubt."""

        def is_within(request: ledgers.CallRequested) -> bool:
            return bool(request.note.get("path", [])[: len(path)] == path)

        done = []
        in_doubt = []
        for seen in await calls_of(self.calls.log, self.agent, conversation, is_within):
            tool = self.tools.get(seen.call.tool)
            is_itself = seen.entry["direct"] and seen.entry["path"] == path
            if is_itself or tool is None or not seen.may_stand:
                continue
            call = f"{_without_texts(seen, tool)} {_mark(seen)}"
            if isinstance(seen.state, Committed):
                if tool.undo is None or (await with_undo_around(self.calls.log, seen)).undo is None:
                    done.append(call)
            elif seen.call.call_id != failed_id and _may_stay(seen, tool):
                in_doubt.append(call)
        return done, in_doubt

    async def _for_sub_agent(self, site: CallSite, bookmark: str | None, is_known: IsKnown) -> Missed:
        """A sub-agent belongs to the outer conversation, and its run lies within one turn."""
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
        is_lost: IsLost,
        head: LedgerHead | None = None,
        reader: ExclusiveRun | None = None,
    ) -> Unseen:
        return await self.calls.unseen(conversation, bookmark, is_lost, self.site and self.site.outer, head, reader)

    async def _match_answers_before(
        self, bookmark: str | None, conversation: str, head: LedgerHead, is_lost: IsLost
    ) -> None:
        """Let the older calls claim their answers. Models reuse ids, so a lost call could otherwise take one."""
        ledger = self.calls.log.ledger(ledgers.conversation(conversation))
        received = entries_before(bookmark, head)
        for request in first_entries(drop_refused_requests(await ledger.entries(head), self.agent), self.agent):
            if request.number <= received:
                is_lost(request.entry.to_fields())

    async def _in_words(self, conversation: str, unseen: Unseen, around: Path = ()) -> Missed:
        """Word the news, and record that the model gets it."""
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
        """The path of each call's newest request. The request may stand before the bookmark."""
        paths: dict[str, Path] = {}
        if not call_ids:
            return paths
        ledger = self.calls.log.ledger(ledgers.conversation(conversation))
        entries: Any = ledger.newest_first(await ledger.head())
        async with aclosing(entries):
            async for numbered in entries:
                entry = numbered.entry
                if isinstance(entry, ledgers.CallRequested) and entry.call_id in call_ids:
                    paths.setdefault(entry.call_id, entry.note.get("path", ()))
                if len(paths) == len(call_ids):
                    break
        return paths


# ---- which calls ----------------------------------------------------------------------------------------------------


def _tool_call_id_of(entry: ledgers.ConversationEntry) -> str | None:
    """The id of the outermost call of a model around a request."""
    if isinstance(entry, ledgers.CallRequested | ledgers.CallTold) and entry.note and entry.note.get("path"):
        return str(entry.note["path"][0][1])
    return None


def _may_stay(unanswered: Seen, tool: FencedTool) -> bool:
    """A finishing call may still be kept, unless it is undone with a fenced call around it."""
    may_be_kept = is_finishing(unanswered.call.labels) and "outer" not in unanswered.entry
    return tool.undo is None or may_be_kept or isinstance(unanswered.state, Escalated)


def _tell_undos(unseen: Unseen, may_know: Callable[[Seen], bool]) -> None:
    """Tell the undo of each lost call whose success the model may know nevertheless."""
    unseen.taken_back += filter(may_know, unseen.lost_and_undone)
    unseen.lost_and_undone = [seen for seen in unseen.lost_and_undone if not may_know(seen)]


def _marked(missed: Missed, earlier: Container[str], closed: Container[str]) -> Missed:
    def marked(call: MissedCall) -> MissedCall:
        return replace(call, is_earlier=call.call_id in earlier, is_closed=call.call_id in closed)

    news = [replace(one, answered=one.answered and marked(one.answered)) for one in missed.news]
    return replace(missed, calls=list(map(marked, missed.calls)), news=news)


class _Sentence(NamedTuple):
    """`words` makes the sentence from a written call, such as `book(seat=12)`."""

    seen: Seen
    words: Callable[[str], str]
    audience: Audience


def _sentences_of(unseen: Unseen, depth: int) -> list[_Sentence]:
    """Each kind of news has one line here. `depth`: the number of model's calls around the reader."""
    ends = [seen for seen in unseen.ends if _concerns_model(seen, depth)]
    return [
        *(_Sentence(seen, _of_end(seen, unseen), Audience.EVERY) for seen in ends),
        *(_Sentence(seen, _of_undo(seen), Audience.EVERY) for seen in unseen.taken_back),
        *(_Sentence(seen, _of_undo(seen), Audience.HAS_NOTE) for seen in unseen.lost_and_undone),
    ]


def _concerns_model(end: Seen, depth: int) -> bool:
    """An effect concerns every model. That an inner call is absent concerns only the tool that has read of it."""
    if isinstance(end.state, Committed):
        return True
    if "inside" in end.entry:
        return bool(end.entry["inside"] <= depth)
    return "outer" not in end.entry or kind_of(end.entry["outer"]) == TRANSACTION


def _of_end(seen: Seen, unseen: Unseen) -> Callable[[str], str]:
    if seen.call.call_id in unseen.made_again:
        return made_again
    return lambda call: end_of_call(call, seen.state, seen.facts)


def _of_undo(seen: Seen) -> Callable[[str], str]:
    return lambda call: describe_rollback(call, seen.undo)


def _test_for_lost(
    around: Path, is_known: IsKnown, of_this_try: Container[str], closed: Container[str] = ()
) -> Callable[[dict[str, Any]], bool]:
    """A test of an entry for the history of the agent that runs within these calls of a model.

    Each call of the model is looked up once. The inner calls of a fenced tool are told by that tool. A call
    `of_this_try` is in the history of this sub-agent, or of another one that the same tool runs. The answer to
    a `closed` call does not count.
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
    """Whether a sub-agent of the same tools has made the call. It may keep its history from one run to the next."""
    if len(path) <= len(around):
        return False
    return all(theirs[2] == ours[2] for theirs, ours in zip(path, around, strict=False))


# ---- one call -------------------------------------------------------------------------------------------------------


def listed(seen: Seen, tools: Mapping[str, FencedTool], *, stands: bool) -> ListedCall:
    """A call of a conversation for a list."""
    _, tool_call_id, name = (seen.entry.get("path") or [("", "", "")])[0]
    tool = tools.get(seen.call.tool)
    outer = seen.entry.get("outer")
    return ListedCall(
        seen.call.call_id, _name_of(seen, tool), name, tool_call_id, _arguments(seen, tool), stands, outer
    )


def with_mark(calls: Sequence[Seen], mark: str) -> Seen | None:
    """The call whose note ends with this mark."""
    return next((seen for seen in calls if _short_id(seen) in mark), None)


def recalled(seen: Seen, tools: Mapping[str, FencedTool]) -> str:
    """The arguments and the end of a call, for a tool's answer."""
    tool = tools.get(seen.call.tool)
    call = _with_texts(seen, tool)
    if is_absent(seen.state):
        return f"{call} was called, and has no answer. No effect of it stands."
    if not isinstance(seen.state, Committed):
        return f"{call} was called, and has no answer."
    if seen.undo is not None:
        return describe_rollback(call, seen.undo)
    return f"{call} was done. {_its_answer(seen.state)}"


def _its_answer(success: Committed) -> str:
    return f"Its answer was: {json.dumps(read(success.payload).get('returned'), ensure_ascii=False)}"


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
    path = seen.entry.get("path", ())  # a call of the program has none
    _, tool_call_id, name = path[depth] if len(path) > depth else ("", *seen.entry.get(TOOL_CALL, ("", "")))
    is_direct = len(path) == depth + 1 and seen.entry["direct"]
    arguments = _arguments(seen, tool)
    return MissedCall(
        seen.state.call_id, _name_of(seen, tool), name, tool_call_id, arguments, answer, error, is_direct, note
    )


def _answer_of(state: Committed, tool: FencedTool | None) -> Any:
    payload = read(state.payload)
    if tool is None:
        return payload.get("returned")
    return value_of(tool, payload, for_framework=True)


def _error_of(seen: Seen, tool: FencedTool | None) -> NotDone:
    """The error of a call that was given up, or whose success is being rolled back.

    It lacks the exception's message, because neither a note nor a restored error passes the hooks for tool output.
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
    """The end of every note about a call. Without it, the notes about equal calls would be equal."""
    return f"(call {_short_id(seen)})"


def _name_of(seen: Seen, tool: FencedTool | None) -> str:
    if tool is None:
        return seen.call.tool
    return tool.name


def _arguments(seen: Seen, tool: FencedTool | None) -> dict[str, Any]:
    logged = read(seen.call.arguments)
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
