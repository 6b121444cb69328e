"""The calls of a conversation in an agent's words: those that a history lacks, and those that were taken back."""

import json
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epochfence.agents.calls import value_of
from epochfence.agents.declared import FencedTool
from epochfence.agents.model_messages import NotDone, given_up, taken_back
from epochfence.agents.places import Place, short
from epochfence.calls import TAKEN_BACK, Calls
from epochfence.calls.call_log import read
from epochfence.calls.conversations import Seen, Unseen
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated

IsKnown = Callable[[str, str], bool]
_EXCERPT = 2_000


@dataclass(frozen=True)
class MissedCall:
    """A call that the history lacks, and whose effect stands or may stand.

    `name` and `tool_call_id` are the model's. `error` is None if the call has an `answer`. `is_direct` is False for a
    call within another tool or a sub-agent: the model has not asked for it, so it is told by `note`.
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


@dataclass(frozen=True)
class Missed:
    """What a model must be told before it is asked again. Store `bookmark` with the history."""

    bookmark: str | None = None
    calls: list[MissedCall] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """A sentence for each call that was taken back."""
    corrections: dict[str, str] = field(default_factory=dict)
    """The mark of a lost call that was taken back -> its sentence. A history needs it only if it has the mark."""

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
class Reader:
    """Reads a conversation for the agent that runs at `place`. `tools`: by their names in the log."""

    calls: Calls
    tools: Mapping[str, FencedTool]
    place: Place | None

    async def missed(self, conversation: str, bookmark: str | None, is_known: IsKnown) -> Missed:
        """What the agent's history lacks. Run it in the fence's event loop."""
        place = self.place
        around = [] if place is None else place.path
        name = place.conversation() if place is not None and around else conversation
        if name is None:
            return Missed(bookmark)
        is_lost = lost_within(around, is_known, place.asked[-1].nested if place and around else ())
        unseen = await self.calls.unseen(name, bookmark, is_lost, place and place.outer)
        return missed_of(unseen, len(around), self.tools)


def lost_within(
    around: list[list[str]], is_known: IsKnown, of_this_try: Container[str]
) -> Callable[[dict[str, Any]], bool]:
    """A test of an entry for the history of the agent that runs within these calls of a model.

    `is_known` is asked once for each call of the model. The inner calls of a fenced tool are told by that tool. A call
    `of_this_try` is in the history of this sub-agent, or of another one that the same tool runs.
    """
    depth, known = len(around), dict[str, bool]()

    def is_lost(entry: dict[str, Any]) -> bool:
        path = entry.get("path", [])
        if len(path) <= depth or path[:depth] != around or entry["inside"] > depth:
            return False
        place, tool_call_id, name = path[depth]
        if (key := place or entry["call"]) not in known:
            known[key] = is_known(tool_call_id, name) or place in of_this_try
        return not known[key]

    return is_lost


def missed_of(unseen: Unseen, depth: int, tools: Mapping[str, FencedTool]) -> Missed:
    """Put what a history lacks into words. `tools`: by their names in the log."""
    calls = [_missed_call(seen, depth, tools.get(seen.call.tool)) for seen in unseen.lost]
    if depth:
        return Missed(unseen.bookmark, calls)

    def note(seen: Seen) -> str:
        return f"{taken_back(_written(seen, tools.get(seen.call.tool)), seen.undo)} {_mark(seen)}"

    corrections = {_mark(seen): note(seen) for seen in unseen.lost_and_undone}
    return Missed(unseen.bookmark, calls, list(map(note, unseen.taken_back)), corrections)


def listed(seen: Seen, tools: Mapping[str, FencedTool], *, stands: bool) -> ListedCall:
    """A call of a conversation for a list."""
    _, tool_call_id, name = seen.entry["path"][0] if seen.entry.get("path") else ("", "", "")
    tool = _name_of(seen, tools.get(seen.call.tool))
    return ListedCall(seen.call.call_id, tool, name, tool_call_id, _arguments(seen), stands, seen.entry.get("outer"))


def _missed_call(seen: Seen, depth: int, tool: FencedTool | None) -> MissedCall:
    state, path, name = seen.state, seen.entry["path"], _name_of(seen, tool)
    answer = error = None
    if isinstance(state, Committed) and seen.undo is None:
        said = read(state.payload)
        answer = said.get("returned") if tool is None else value_of(tool, said, for_framework=True)
        note = f"{_written(seen, tool)} was done. Do not repeat it. Its answer was: {_excerpt(said.get('returned'))}"
    else:
        ended = state if seen.undo is None else seen.undo
        kind = type(ended) if isinstance(ended, Escalated) else Compensating
        reason = TAKEN_BACK if seen.undo is not None else getattr(ended, "reason", "unknown")
        outcome = ended if seen.undo is None else kind(state.call_id, state.incarnation, state.epoch, reason=reason)
        if not isinstance(outcome, Escalated | Compensated | Compensating):
            outcome = Compensating(state.call_id, state.incarnation, state.epoch, reason)
        error = given_up(name, outcome, has_undo=tool is not None and tool.undo is not None)
        note = f"{_written(seen, tool)} was called. {error}"
    note = f"{note} {_mark(seen)}"
    is_direct = len(path) == depth + 1 and seen.entry["direct"]
    return MissedCall(
        state.call_id, name, path[depth][2], path[depth][1], _arguments(seen), answer, error, is_direct, note
    )


def _mark(seen: Seen) -> str:
    """The end of every note about a call. Without it, the notes about equal calls would be equal."""
    return f"(call {short(f'{seen.state.call_id}@{seen.state.incarnation}')[:8]})"


def _name_of(seen: Seen, tool: FencedTool | None) -> str:
    return seen.call.tool if tool is None else tool.name


def _arguments(seen: Seen) -> dict[str, Any]:
    return {name: form for name, form in read(seen.call.arguments).items() if not name.startswith("@")}


def _written(seen: Seen, tool: FencedTool | None) -> str:
    return f"{_name_of(seen, tool)}({_excerpt(_arguments(seen))})"


def _excerpt(form: Any) -> str:
    text = json.dumps(form, ensure_ascii=False)
    return text if len(text) <= _EXCERPT else text[:_EXCERPT] + "…"
