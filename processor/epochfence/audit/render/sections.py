"""The parts of a result, without any layout.

A result gives its parts once: `report_sections`, `timeline_sections` and `story_fields`. The modules
`cli/_print_*.py` print them, and the templates in this folder make a page of them. Texts may be a sender's, so each
renderer escapes them. JSON has the values in place of these texts: see `to_json` of each result.
"""

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

from epochfence.audit.report import CallName
from epochfence.audit.time_ranges import when
from epochfence.stories import Story
from epochfence.stories.bodies import answer_of, arguments_of
from epochfence.stories.sentences import labels_of


class CellKind(StrEnum):
    """The kind of a column's content. The values are classes of the page's style."""

    TEXT = ""
    NUMBER = "number"
    TIME = "nowrap"


class Column(NamedTuple):
    """A column of a list of calls. A terminal has no room for one that `is_wide`."""

    name: str
    kind: CellKind = CellKind.NUMBER
    is_wide: bool = False


class CallRow(NamedTuple):
    """A call, and a text for each column."""

    call: CallName
    cells: Sequence[str]


class CallList(NamedTuple):
    """The first rows of a list of `total` calls. If it `is_rare`, a page leaves it out when it is empty."""

    title: str
    about: str
    columns: Sequence[Column]
    rows: Sequence[CallRow]
    total: int
    is_rare: bool = False


class Figure(NamedTuple):
    """A number of a report. `tile` is its name at the top of a page, or None if it has no place there."""

    name: str
    number: int
    meaning: str
    is_alarm: bool = False
    tile: str | None = None


class CountTable(NamedTuple):
    """Counts by one property. `name` is the head of the first column."""

    title: str
    name: str
    rows: Sequence[tuple[str, int]]
    about: str = ""


class FieldKind(StrEnum):
    """The kind of content in a field of a story.

    CALL and CONVERSATION are also the names of the console's pages for them.
    """

    TEXT = "text"
    BODY = "body"
    CALL = "call"
    CONVERSATION = "conversation"


class StoryField(NamedTuple):
    """A fact beside the sentence of a story. The value of a BODY is a JSON value, and any other is a text."""

    name: str
    value: Any
    kind: FieldKind = FieldKind.TEXT


def story_fields(story: Story, *, whole: bool = False, conversation: bool = True) -> Iterator[StoryField]:
    """The facts that the story has, apart from its call_id. `whole`: the story is the subject of its text or page."""
    if whole and story.tool:
        yield StoryField("tool", story.tool)
    if conversation and story.conversation:
        yield StoryField("conversation", story.conversation, FieldKind.CONVERSATION)
    if story.outer:
        yield StoryField("inside", story.outer, FieldKind.CALL)
    if story.undo_call_id:
        yield StoryField("undo", story.undo_call_id, FieldKind.CALL)
    if whole and story.undoes:
        yield StoryField("undoes", story.undoes, FieldKind.CALL)
    if labels := labels_of(story):
        yield StoryField("labels", labels)
    if story.arguments:
        yield StoryField("arguments", arguments_of(story), FieldKind.BODY)
    if story.answer:
        yield StoryField("answer", answer_of(story), FieldKind.BODY)
    if whole and story.idempotency_key:
        yield StoryField("key", story.idempotency_key)
    if uuid := story.uuid:
        yield StoryField("uuid", uuid)
    if story.state.is_open and story.undo_failed_at_ms is not None:
        yield StoryField("last undo", f"failed {when(story.undo_failed_at_ms)}")
