"""Renders self-contained, printable HTML pages from Jinja templates, for audit commands and the console.

All text is escaped. As a second defence against client-supplied text, the Content Security Policy allows only the
page's own inline style and script.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from epochfence.audit.render.decision_sentences import plain, released, shortened
from epochfence.audit.render.sections import story_fields
from epochfence.audit.time_ranges import duration_words, when
from epochfence.stories import State, bodies, causes, commands, sentences

if TYPE_CHECKING:
    from jinja2 import Environment

_MOST_ROWS = 50
_ONE_LINE_CHARACTERS = 120
_BODY_CHARACTERS = 20_000


def make_page(
    name: str, filters: Mapping[str, Callable[..., Any]] | None = None, *, served: bool = False, **values: Any
) -> str:
    """Render `name`.html with `name`.css and `name`.js inlined. `filters` are additional Jinja filters.

    `served` marks a console page, which gets the search box and links to other pages.
    """
    from markupsafe import Markup

    environment = _environment()
    environment.filters.update(filters or {})
    style = _source("page.css") + _source(f"{name}.css") + (_source("served.css") if served else "")
    script = _source(f"{name}.js")
    policy = f"default-src 'none'; style-src '{_hash(style)}'; script-src '{_hash(script)}'; base-uri 'none'; "
    policy += "form-action 'self'; connect-src 'self'" if served else "form-action 'none'"
    own = {"policy": Markup(policy), "style": Markup(style), "script": Markup(script), "served": served}
    # `asked` holds the query parameters that prefill the search form.
    return environment.get_template(f"{name}.html").render({"asked": {}} | values | own)


@cache
def _source(file: str) -> str:
    """Return a CSS or JavaScript file from the templates, or an empty string if it does not exist."""
    from jinja2 import TemplateNotFound

    environment = _environment()
    assert environment.loader is not None
    try:
        return environment.loader.get_source(environment, file)[0]
    except TemplateNotFound:
        return ""


@cache
def _environment() -> Environment:
    """Jinja is imported lazily, because most subcommands render no HTML."""
    from jinja2 import Environment, PackageLoader, StrictUndefined

    environment = Environment(
        autoescape=True,
        finalize=lambda value: plain(value) if type(value) is str else value,
        keep_trailing_newline=True,
        loader=PackageLoader("epochfence.audit.render"),
        lstrip_blocks=True,
        trim_blocks=True,
        undefined=StrictUndefined,
    )
    environment.globals.update(states=list(State), most_rows=_MOST_ROWS, story_fields=story_fields)
    environment.filters.update(
        age=_age,
        as_text=bodies.as_text,
        cause_text=causes.cause_text,
        dashed=lambda state: state.replace(" ", "-"),
        duration=duration_words,
        lines=_lines,
        next_steps=commands.next_steps,
        released=released,
        roughly=sentences.duration,
        shortened=shortened,
        thousands="{:,}".format,
        when=when,
    )
    return environment


def _age(ms: int) -> str:
    """Format an age without seconds, so that a live page does not change on every refresh."""
    if ms < 60_000:
        return "< 1 min"
    if ms < 120_000:
        return "1 min"
    return sentences.duration(ms - ms % 60_000)


def _lines(value: Any) -> list[str]:
    """Format arguments or a result as lines: short values on one line, longer ones indented, huge ones truncated."""
    text = bodies.as_text(value)
    if _ONE_LINE_CHARACTERS < len(text) <= _BODY_CHARACTERS:
        with suppress(RecursionError):
            text = bodies.as_text(value, indent=2)
    rest = ["… `epochfence audit timeline --json` has the rest"] if len(text) > _BODY_CHARACTERS else []
    return [*text[:_BODY_CHARACTERS].split("\n"), *rest]


def _hash(text: str) -> str:
    return f"sha256-{b64encode(sha256(text.encode()).digest()).decode()}"
