"""Explains a command line that the parser accepts, but may read differently than the user meant it."""

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from typer.core import TyperCommand

from epochfence.cli._command_tree import find_option
from epochfence.cli._option_forms import describe_form
from epochfence.cli._shared_options import SHARED_OPTIONS
from epochfence.cli._streams import notify
from epochfence.errors import EpochfenceError, UsageError, get_missing

_FILTERS = ("--tool", "--status", "--outcome", "--call", "--conversation", "--cause", "--ids", "--partition")
"""A user may expect these to add up. Other options are repeated on purpose, to override an alias."""
_COMMA_LIST = r"[\w.:/-]+(, ?[\w.:/-]+)+"
"""Matches neither JSON nor names like `CN=a,O=b`."""


class RawOption(NamedTuple):
    option: Any
    value: str
    next_word: str


def read_options(words: list[str], context: Any) -> Iterator[RawOption]:
    """Yield each option as it was typed. The parser itself keeps neither positions nor overridden values."""
    remaining = list(words)
    while remaining and remaining[0] != "--":
        name, equals, value = remaining.pop(0).partition("=")
        if name.startswith("-") and (option := find_option(name, context)):
            if remaining and not equals and not option.is_flag:
                value = remaining.pop(0)
            yield RawOption(option, value, remaining[0] if remaining else "")


class ExplainingCommand(TyperCommand):
    """Warns of misread values before it runs. After a usage error or an empty search, says how the words were read."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        self._raw_options = list(read_options(args, ctx))
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        for warning in self._find_warnings(ctx):
            notify(warning)
        try:
            return super().invoke(ctx)
        except EpochfenceError as error:
            missing = get_missing(error)
            is_about_input = missing == "call" or (not missing and isinstance(error, UsageError))
            if is_about_input and (hint := next(self._find_misreadings(ctx), None)):
                error.args = (f"{end_sentence(str(error))} {hint}",)
            raise

    def _find_warnings(self, context: Any) -> Iterator[str]:
        typed = {option.opts[0] for option, _, _ in self._raw_options}
        if self.name == "undo" and "--wait" in typed and "--apply" not in typed:
            yield "--wait does nothing without --apply: add --apply, or remove --wait"
        for name in _FILTERS:
            values = {value for option, value, _ in self._raw_options if name in option.opts and not option.multiple}
            if len(values) > 1:
                yield f"only the last {name} is used: run the command once for each value"
        for parameter in context.command.params:
            is_url = re.match(r"[a-z][a-z0-9]+:/", str(context.params.get(parameter.name)))
            if is_url and parameter.metavar in ("DIR", "FILE"):
                yield f"{_get_name(parameter)} is read as a local path, not a URL: use a path, and copy the files"

    def _find_misreadings(self, context: Any) -> Iterator[str]:
        for option, value, _ in self._raw_options:
            if value.startswith("--") and find_option(value, context):
                yield f"{value} was read as the value of {option.opts[0]}. {describe_form(option)}"
            if option.multiple and re.fullmatch(_COMMA_LIST, value):
                yield f"Commas do not separate values: {describe_form(option)}"
        for parameter in context.command.params:
            word = str(context.params.get(parameter.name) or "")
            if parameter.metavar in ("ID", "CALL_ID") and re.fullmatch(_COMMA_LIST, word):
                yield f"{_get_name(parameter)} takes one id, not a list: run the command once for each."
            if word and _get_name(parameter) in ("CALL_ID", "TEXT") and not parameter.required:
                # An optional argument absorbs a word that the parser would otherwise report as extra:
                # `table --json true` looks for a call with the id "true".
                for option, _, next_word in self._raw_options:
                    if next_word == word and (option.is_flag or option.opts[0] not in SHARED_OPTIONS):
                        yield f"{word!r:.100} was read as {parameter.metavar}, because {describe_form(option)}"


def end_sentence(text: str) -> str:
    return text if text.endswith((".", "?")) else f"{text}."


def _get_name(parameter: Any) -> str:
    return str(parameter.opts[0] if parameter.param_type_name == "option" else parameter.metavar)
