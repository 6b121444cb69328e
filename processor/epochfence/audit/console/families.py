"""A *family* is all that the log has under one call id: each use of the id, and the undo calls that roll those back.

Each of these is a *part*. The index's rows are a pure function of a family, with one row for a call and its undo call.
"""

import json
from dataclasses import dataclass, field
from typing import NamedTuple

from epochfence.audit.console.filters import Happening
from epochfence.audit.console.paging import sort_key
from epochfence.audit.search import list_searchable_fields
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, merge_undos
from epochfence.conventions.endings import Closer
from epochfence.conventions.relations import get_conversation
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.stories import State
from epochfence.stories.causes import describe_escalation, format_group_reason, mask_ids, narrow_cause_key
from epochfence.stories.story import Story
from epochfence.wire.call_names import is_undo, to_undo_id
from epochfence.wire.event_ids import parse_event_reason

_MAX_TEXTS = 64
"""For each part. A failing undo may have another error for each of thousands of attempts."""
_NEVER_MS = 2**62


class Row(NamedTuple):
    """A call in the index. `key` is its `sort_key`."""

    key: str
    family: str
    tool: str
    tenant: str | None
    state: str
    reason: str
    problem: str
    cause: str | None
    unanswered: bool
    finished: bool
    began_ms: int
    last_ms: int
    happenings: str | None
    """A JSON list of [happening, time]."""
    conversations: str
    """A JSON list. A keyed call belongs to each conversation that has requested it."""
    uuid: str
    data: bytes
    """What the call's events say, in lowercase."""
    words: bytes
    """What the pages say about the call, in lowercase."""


@dataclass
class _Part:
    story: Story
    has_start: bool
    texts: set[bytes] = field(default_factory=set)
    happenings: list[tuple[Happening, int]] = field(default_factory=list)
    conversations: set[str | None] = field(default_factory=set)

    def take(self, decision: Decision, event: Event | None) -> None:
        story, at_ms = self.story, decision.input.timestamp_ms
        undo_failures = story.undo_failures
        has_changed = story.take(decision, event)
        if story.undo_failures > undo_failures:
            self.happenings.append((Happening.UNDO_FAILED, at_ms))
        if has_changed and story.state is State.NEEDS_A_PERSON:
            self.happenings.append((Happening.ESCALATED, at_ms))
        if has_changed and story.state is State.UNDONE and story.closed_by is Closer.UNDO:
            self.happenings.append((Happening.UNDO_SUCCEEDED, at_ms))
        if isinstance(event, ToolCall):
            self.conversations.add(get_conversation(event.call_id, event.labels))
        if len(self.texts) < _MAX_TEXTS:
            fields = [] if event is None else list_searchable_fields(event)
            reason = map(str.encode, parse_event_reason(decision.input.event_id) if decision.outcome else ())
            self.texts.add(b"\0".join((*fields, decision.payload or b"", *reason)).lower())


@dataclass
class Family:
    name: str
    parts: list[_Part] = field(default_factory=list)
    first_ms: int = _NEVER_MS
    last_ms: int = 0
    read_from_ms: int = _NEVER_MS
    """From when the log was searched for this family."""
    keys: list[str] = field(default_factory=list)
    """Of its rows in the index."""

    def take(self, decision: Decision, event: Event | None) -> None:
        part = next((part for part in self.parts[::-1] if _to_ref(part.story) == _to_ref(decision)), None)
        if part is not None and decision.seq <= part.story.seq:  # the log was searched after this decision
            return
        if part is None or decision.call_seq == 1:
            part = _Part(Story(decision.call_id), has_start=decision.call_seq == 1)
            self.parts.append(part)
        part.take(decision, event)
        self.first_ms = min(self.first_ms, decision.input.timestamp_ms)
        self.last_ms = max(self.last_ms, decision.input.timestamp_ms)

    @property
    def stories(self) -> list[Story]:
        return [part.story for part in self.parts if part.story.has_state]

    @property
    def call_ids(self) -> set[str]:
        """The ids under which the log may have decisions for this family."""
        return {self.name} | {part.story.undoes or part.story.call_id for part in self.parts}

    def find_missing_since_ms(self, index_since_ms: int) -> int | None:
        """Return from when to search the log, if the family may have decisions from before the index."""
        known_ids = {part.story.call_id for part in self.parts}
        if any(part.story.undoes not in (None, *known_ids) for part in self.parts):
            since_ms = 0  # an undo call does not say how old its target is
        elif any(not part.has_start for part in self.parts) or self._may_be_rolled_back_before(index_since_ms):
            since_ms = max(0, self.first_ms - MAX_CLOCK_SKEW_MS)
        else:
            return None
        return since_ms if since_ms < self.read_from_ms else None

    def _may_be_rolled_back_before(self, time_ms: int) -> bool:
        return any(story.is_success and story.changed_at_ms < time_ms for story in self.stories)

    def merge(self) -> list[Story]:
        stories = self.stories
        return merge_undos(stories) if len(stories) > 1 else stories

    def build_rows(self) -> list[Row]:
        return [self._build_row(call) for call in self.merge()]

    def _build_row(self, call: Story) -> Row:
        parts = [part for part in self.parts if _is_shown_with(part.story, call)]
        happenings = [happening for part in parts for happening in part.happenings]
        conversations = {call.conversation}.union(*(part.conversations for part in parts))
        reason = _describe_problem(call)
        cause = narrow_cause_key(call) if call.state is State.NEEDS_A_PERSON else None
        words = [call.headline, call.sentence, reason, *((cause, describe_escalation(call)) if cause else ())]
        return Row(
            key=sort_key(call),
            family=self.name,
            tool=call.tool,
            tenant=call.tenant,
            state=str(call.state),
            reason=reason,
            problem=mask_ids(reason),
            cause=cause,
            unanswered=call.is_unchecked,
            finished=call.is_finished,
            began_ms=call.began_ms,
            last_ms=max(call.changed_at_ms, call.answered_at_ms or 0, *(at_ms for _, at_ms in happenings)),
            happenings=json.dumps(happenings) if happenings else None,
            conversations=json.dumps(list(filter(None, conversations))),
            uuid=(call.uuid or "").replace("-", ""),
            data=b"\0".join(text for part in parts for text in part.texts),
            words="\0".join(words).encode(errors="replace").lower(),
        )


def get_family_name(call_id: str) -> str:
    return call_id if is_undo(call_id) else to_undo_id(call_id)


def _to_ref(call: Story | Decision) -> tuple[str, int | None]:
    return call.call_id, call.incarnation


def _is_shown_with(part: Story, call: Story) -> bool:
    is_its_undo = part.call_id == call.undo_call_id and part.opened_at_ms == call.given_up_at_ms
    return is_its_undo or _to_ref(part) == _to_ref(call)


def _describe_problem(call: Story) -> str:
    """A closed call keeps the error of its undo, so that an outage still shows after the recovery."""
    reason = format_group_reason(call)
    if call.undo_error and not call.state.is_open:
        return f"{reason}; the undo had failed: {call.undo_error}".removeprefix("; ")
    return reason
