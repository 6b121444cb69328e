"""Prints the argument parser's errors as one plain line, and refuses arguments that it would misread in silence."""

import inspect
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from difflib import get_close_matches
from pathlib import Path
from typing import Any, get_args

import typer
from typer.core import TyperCommand

from epochfence.cli._streams import notify
from epochfence.errors import UsageError
from epochfence.text.local_paths import explain_url, is_url

_ClickUsageError: Any = typer.BadParameter.__base__
"""Typer does not export this class, and its newer releases vendor their own copy of Click."""
_FILTERS = ("--tool", "--status", "--outcome", "--call", "--conversation", "--cause", "--ids", "--partition")
"""A user may expect these to add up. Other options are repeated on purpose, to override an alias."""


@contextmanager
def report_parser_errors(default_context: Any) -> Iterator[None]:
    """Print Click's own message and the command's example, instead of Typer's box."""
    try:
        yield
    except _ClickUsageError as error:
        if type(error).__name__ == "NoArgsIsHelpError":  # the help page of a group
            raise
        context = error.ctx or default_context
        message = " ".join(error.format_message().split())
        if not message.endswith((".", "?")):
            message += "."
        if example := re.search(r"Example: (.+)", context.command.epilog or ""):
            message += f" Example: `{example[1]}`."
        notify(f"{message} See `{context.command_path} --help`.")
        raise typer.Exit(error.exit_code) from None


def describe_unknown_command(name: str, context: Any) -> str:
    matches = get_close_matches(name, context.command.list_commands(context), n=1)
    suggestion = f" Did you mean {matches[0]!r}?" if matches else ""
    return f"No such command {name!r}.{suggestion}"


class CheckedCommand(TyperCommand):
    """Refuses a URL as a path, and a repeated filter, before it runs."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with report_parser_errors(ctx):
            # Only the parser's own result lists an option once for each time that it was given.
            self._typed_values, _, self._given = self.make_parser(ctx).parse_args(list(args))
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        _refuse_urls(self, self._typed_values)
        given = [name for parameter in self._given if not parameter.multiple for name in parameter.opts]
        for name in _FILTERS:
            if given.count(name) > 1:
                raise UsageError(f"{name} takes one value: run the command once for each")
        if self.name == "undo" and "--wait" in given and "--apply" not in given:
            notify("--wait does nothing without --apply: add --apply, or remove --wait")
        return super().invoke(ctx)


def _refuse_urls(command: Any, typed_values: Mapping[str, Any]) -> None:
    """Raise UsageError for a URL in a parameter that is declared as a `Path`, or has the metavar FILE or DIR.

    The metavar LOCATION leaves URLs to the subcommand, and URL allows the address of a server. `typed_values` are the
    parser's strings, which unlike a Path still have their leading `./`.
    """
    declared = inspect.signature(command.callback).parameters
    for parameter in command.params:
        metavar = parameter.metavar or parameter.name.upper()
        takes_path = metavar.startswith(("FILE", "DIR")) or _mentions_path(declared[parameter.name].annotation)
        if not takes_path or metavar == "LOCATION":
            continue
        typed = typed_values.get(parameter.name)
        for value in typed if isinstance(typed, list | tuple) else [typed]:
            if not isinstance(value, str) or not is_url(value):
                continue
            if "URL" not in metavar:
                name = parameter.opts[0] if parameter.param_type_name == "option" else metavar
                raise UsageError(f"{name} {explain_url(value)}")
            if not value.startswith(("http://", "https://")):
                raise UsageError("name a config by its local path, or a server by its http:// or https:// URL")


def _mentions_path(annotation: object) -> bool:
    return annotation is Path or any(map(_mentions_path, get_args(annotation)))
