"""Terminal rendering of call summaries (`Story`) for `audit find`, `audit conversation` and `audit timeline`."""

import json
import sys
from collections.abc import Iterable, Iterator
from shutil import get_terminal_size

from rich.cells import cell_len
from rich.text import Text

from epochfence.audit.render.sections import FieldKind, iter_summary_fields
from epochfence.cli._lines import STATE_STYLES, Lines, cropped, moment, to_copy
from epochfence.stories import Story
from epochfence.stories.bodies import as_text
from epochfence.stories.commands import next_steps
from epochfence.text.printable import printable

_NAME_CELLS = 13
_LISTED_CELLS = 200
_WHOLE_CELLS = 2_000


def print_stories(stories: Iterable[Story], log_options: str, *, as_json: bool, conversation: bool = True) -> None:
    """Print a paragraph, or a line of JSON, for each call."""
    lines = Lines()
    for story in stories:
        story.log_options = log_options
        if as_json:
            lines.json(json.dumps({"type": "story", **story.to_json(bodies=True)}, ensure_ascii=False).encode() + b"\n")
            continue
        head = Text(f"{moment(story.began_ms)}  ").append(story.headline, STATE_STYLES[story.state])
        for line in (head, Text(f"  {story.sentence}"), _fact("call", story.call_id)):
            lines.text(line)
        for line in (*fact_lines(story, conversation=conversation), *step_lines(story), Text("")):
            lines.text(line)


def fact_lines(story: Story, *, conversation: bool = True, whole: bool = False) -> Iterator[Text]:
    """Yield the conversation, labels, arguments and result. `detailed` adds the tool and key, and truncates less."""
    cells = _WHOLE_CELLS if whole else _LISTED_CELLS
    for name, value, kind in iter_summary_fields(story, whole=whole, conversation=conversation):
        text = cropped(as_text(value)[: cells + 1], cells) if kind is FieldKind.BODY else value
        if text:
            yield _fact(name, text)


def step_lines(story: Story) -> Iterator[Text]:
    for step in next_steps(story):
        yield Text(f"  {step.when}:")
        yield to_copy(f"    {step.command}")


def _fact(name: str, text: str) -> Text:
    """Render a label and its value. Users copy values, so the value gets its own line if that avoids wrapping."""
    beside = f"  {name:<{_NAME_CELLS}}{printable(text)}"
    below = f"    {printable(text)}"
    if sys.stdout.isatty() and cell_len(below) <= get_terminal_size().columns < cell_len(beside):
        return to_copy(f"  {name}\n{below}")
    return to_copy(beside)
