"""Makes HTML pages from the templates in this folder. Each page is one file, loads nothing, and can be printed.

All text is escaped. The page's content security policy also allows only its own style and script, so a sender's text
could not run even without that.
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
    """The page of the templates `name`.html, .css and .js, in UTF-8. `filters` are additional ones for this page.

    `served`: the page is one of the console. It has the search box, and links to other pages.
    """
    from markupsafe import Markup

    environment = _environment()
    environment.filters.update(filters or {})
    style = _source("page.css") + _source(f"{name}.css") + (_source("served.css") if served else "")
    script = _source(f"{name}.js")
    policy = f"default-src 'none'; style-src '{_hash(style)}'; script-src '{_hash(script)}'; base-uri 'none'; "
    policy += "form-action 'self'; connect-src 'self'" if served else "form-action 'none'"
    own = {"policy": Markup(policy), "style": Markup(style), "script": Markup(script), "served": served}
    return environment.get_template(f"{name}.html").render({"asked": {}} | values | own)


@cache
def _source(file: str) -> str:
    """The text of a file among the templates. A page may have no style or script of its own."""
    from jinja2 import TemplateNotFound

    environment = _environment()
    assert environment.loader is not None
    try:
        return environment.loader.get_source(environment, file)[0]
    except TemplateNotFound:
        return ""


@cache
def _environment() -> Environment:
    """Imported here, because most subcommands make no page."""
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
    """A waiting time. It has no seconds, so that a live page does not change all the time."""
    if ms < 60_000:
        return "< 1 min"
    if ms < 120_000:
        return "1 min"
    return sentences.duration(ms - ms % 60_000)


def _lines(value: Any) -> list[str]:
    """A body in lines. A short one has one line, and a long one is cut."""
    text = bodies.as_text(value)
    if _ONE_LINE_CHARACTERS < len(text) <= _BODY_CHARACTERS:
        with suppress(RecursionError):
            text = bodies.as_text(value, indent=2)
    rest = ["… `epochfence audit timeline --json` has the rest"] if len(text) > _BODY_CHARACTERS else []
    return [*text[:_BODY_CHARACTERS].split("\n"), *rest]


def _hash(text: str) -> str:
    return f"sha256-{b64encode(sha256(text.encode()).digest()).decode()}"
