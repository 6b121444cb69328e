"""Terminal rendering of call summaries for `audit find`, `audit conversation` and `audit timeline`."""

import sys
from collections.abc import Iterable, Iterator
from shutil import get_terminal_size

from rich.cells import cell_len
from rich.text import Text

from epochfence.audit.render.sections import FieldKind, iter_summary_fields
from epochfence.cli._line_printer import LinePrinter, format_utc_time, no_wrap, truncate
from epochfence.cli._streams import print_json
from epochfence.cli._styles import STATE_STYLES
from epochfence.stories.bodies import format_body
from epochfence.stories.commands import suggest_commands
from epochfence.stories.story import Story
from epochfence.text.formatting import printable

_LABEL_WIDTH = 13
_BRIEF_BODY_WIDTH = 200
_DETAILED_BODY_WIDTH = 2_000


def print_summaries(
    summaries: Iterable[Story], log_options: str, *, as_json: bool, show_conversation: bool = True
) -> None:
    """Print a paragraph, or a line of JSON, for each call."""
    printer = LinePrinter()
    for summary in summaries:
        summary.log_options = log_options
        if as_json:
            print_json({"type": "story", **summary.to_json(bodies=True)})
            continue
        heading = Text(f"{format_utc_time(summary.began_ms)}  ").append(summary.headline, STATE_STYLES[summary.state])
        printer.print_lines([heading, f"  {summary.sentence}", _render_field("call", summary.call_id)])
        fields = render_fields(summary, show_conversation=show_conversation)
        printer.print_lines([*fields, *render_suggested_commands(summary), ""])


def render_fields(summary: Story, *, show_conversation: bool = True, detailed: bool = False) -> Iterator[Text]:
    """Yield the conversation, labels, arguments and result. `detailed` adds the tool and key, and truncates less."""
    max_width = _DETAILED_BODY_WIDTH if detailed else _BRIEF_BODY_WIDTH
    for name, value, kind in iter_summary_fields(summary, detailed=detailed, conversation=show_conversation):
        text = truncate(format_body(value)[: max_width + 1], max_width) if kind is FieldKind.BODY else value
        if text:
            yield _render_field(name, text)


def render_suggested_commands(summary: Story) -> Iterator[Text]:
    for suggestion in suggest_commands(summary):
        yield Text(f"  {suggestion.when}:")
        yield no_wrap(f"    {suggestion.command}")


def _render_field(name: str, text: str) -> Text:
    """Render a label and its value. Users copy values, so the value gets its own line if that avoids wrapping."""
    inline = f"  {name:<{_LABEL_WIDTH}}{printable(text)}"
    below = f"    {printable(text)}"
    if sys.stdout.isatty() and cell_len(below) <= get_terminal_size().columns < cell_len(inline):
        return no_wrap(f"  {name}\n{below}")
    return no_wrap(inline)
