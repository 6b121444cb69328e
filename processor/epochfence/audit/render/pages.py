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

from epochfence.audit.render.messages import format_dispatch, truncate
from epochfence.audit.render.sections import iter_summary_fields
from epochfence.audit.time_ranges import format_duration, format_timestamp
from epochfence.stories import State, bodies, causes, commands, narrative
from epochfence.text.formatting import pluralize, printable

if TYPE_CHECKING:
    from jinja2 import Environment

_MAX_ROWS = 50
_MAX_SINGLE_LINE_CHARS = 120
_MAX_BODY_CHARS = 20_000


def render_page(
    name: str, filters: Mapping[str, Callable[..., Any]] | None = None, *, served: bool = False, **context: Any
) -> str:
    """Render `name`.html with `name`.css and `name`.js inlined. `filters` are additional Jinja filters.

    `served` marks a console page, which gets the search box and links to other pages.
    """
    from markupsafe import Markup

    environment = _get_environment()
    environment.filters.update(filters or {})
    style = _load_asset("page.css") + _load_asset(f"{name}.css") + (_load_asset("served.css") if served else "")
    script = _load_asset(f"{name}.js") + (_load_asset("served.js") if served else "")
    inline_sources = f"style-src '{_compute_csp_hash(style)}'; script-src '{_compute_csp_hash(script)}'"
    policy = f"default-src 'none'; {inline_sources}; "
    target = "'self'" if served else "'none'"
    policy += f"base-uri {target}; form-action {target}" + ("; connect-src 'self'" if served else "")
    page_context = {"policy": Markup(policy), "style": Markup(style), "script": Markup(script), "served": served}
    return environment.get_template(f"{name}.html").render(context | page_context)


@cache
def _load_asset(file: str) -> str:
    """Return a CSS or JavaScript file from the templates, or an empty string if it does not exist."""
    from jinja2 import TemplateNotFound

    environment = _get_environment()
    assert environment.loader is not None
    try:
        return environment.loader.get_source(environment, file)[0]
    except TemplateNotFound:
        return ""


@cache
def _get_environment() -> Environment:
    """Jinja is imported lazily, because most subcommands render no HTML."""
    from jinja2 import Environment, PackageLoader, StrictUndefined

    environment = Environment(
        autoescape=True,
        finalize=lambda value: printable(value) if type(value) is str else value,
        keep_trailing_newline=True,
        loader=PackageLoader("epochfence.audit.render"),
        lstrip_blocks=True,
        trim_blocks=True,
        undefined=StrictUndefined,
    )
    environment.globals.update(states=list(State), max_rows=_MAX_ROWS, summary_fields=iter_summary_fields, zip=zip)
    environment.filters.update(
        age=_format_age,
        as_text=bodies.format_body,
        cause_text=causes.describe_escalation,
        dashed=lambda state: state.replace(" ", "-"),
        duration=format_duration,
        lines=_format_body_lines,
        next_steps=commands.suggest_commands,
        dispatch_text=format_dispatch,
        rounded_duration=narrative.format_rounded_duration,
        ellipsize=truncate,
        pluralize=pluralize,
        to_second=lambda time_ms: format_timestamp(time_ms - time_ms % 1000).replace(".000", ""),
        thousands="{:,}".format,
        timestamp=format_timestamp,
    )
    return environment


def _format_age(ms: int) -> str:
    """Format an age without seconds, so that a live page does not change on every refresh."""
    if ms < 60_000:
        return "< 1 min"
    if ms < 120_000:
        return "1 min"
    return narrative.format_rounded_duration(ms - ms % 60_000)


def _format_body_lines(value: Any) -> list[str]:
    """Format arguments or a result as lines: short values on one line, longer ones indented, huge ones truncated."""
    text = bodies.format_body(value)
    if _MAX_SINGLE_LINE_CHARS < len(text) <= _MAX_BODY_CHARS:
        with suppress(RecursionError):
            text = bodies.format_body(value, indent=2)
    truncation_notice = ["… `epochfence audit timeline --json` has the rest"] if len(text) > _MAX_BODY_CHARS else []
    return [*text[:_MAX_BODY_CHARS].split("\n"), *truncation_notice]


def _compute_csp_hash(text: str) -> str:
    return f"sha256-{b64encode(sha256(text.encode()).digest()).decode()}"
