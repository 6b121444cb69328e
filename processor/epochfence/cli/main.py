"""The command line.

Each subcommand is a module without logic of its own. docs/reference/cli.md is generated from the help texts.
"""

import gc
import inspect
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, wraps
from importlib import import_module
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperGroup
from typer.main import get_group

from epochfence import __version__
from epochfence.cli._options import ConfigFile, LogFile
from epochfence.cli._streams import ReaderLeftError, connect, finished
from epochfence.engine.hot_path import hot_path
from epochfence.errors import EpochfenceError, UsageError
from epochfence.text.input import CONFIG_VARIABLE, at_home
from epochfence.text.printable import printable

GROUPS = {
    "Inspect calls": ("table", "audit", "console", "watch"),
    "Act on calls": ("resolve", "undo"),
    "Fence an MCP server": ("mcp",),
    "Set up and check the system": ("doctor", "broker", "topics", "run"),
    "Maintain the log": ("archive", "import", "compact", "repair"),
    "Connect other programs": ("send", "decisions", "publish"),
    "Try the protocol": ("demo", "simulate", "fold", "explore"),
}
"""The reader's job -> its subcommands. The help and docs/reference/cli.md have this order, everyday jobs first."""
VERBS = {verb: group for group, verbs in GROUPS.items() for verb in verbs}
"""Subcommand -> its group. The subcommand's module in this package has the same name."""

_OF_KAFKA = ("epochfence.cli.topics", "epochfence.cli.demo", "epochfence.cli.publish")
"""Subcommands that need a cluster, so they have no `--log`."""


@contextmanager
def _settings_in(config: str | None, log: str | None = None) -> Iterator[None]:
    """Use this settings file in this process and its children. With `log`, ignore the address of a cluster in a
    variable."""
    given = {
        CONFIG_VARIABLE: config,
        "EPOCHFENCE_LOG": log,
        "EPOCHFENCE_BOOTSTRAP_SERVERS": None if log is None else "",
    }
    before = {name: os.environ.get(name) for name in given}
    os.environ.update({name: value for name, value in given.items() if value is not None})
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def _as_every_verb(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--config` to a subcommand's function, and `--log` if the subcommand can use a log in a file.

    It also replaces `~` in the subcommand's paths, because a shell does not do this in `--html=~/a`.
    """
    signature = inspect.signature(function)
    if "config" in signature.parameters:
        return function  # already done: the commands of some subcommands are created once for all calls
    options: dict[str, Any] = {"config": ConfigFile}
    if "bootstrap_servers" in signature.parameters and function.__module__ not in _OF_KAFKA:
        options["log"] = LogFile

    @wraps(function)
    def verb(*, config: str | None, log: str | None = None, **values: Any) -> Any:
        if log is not None and values.get("bootstrap_servers") is not None:
            raise UsageError("--log names a file and --bootstrap-servers a cluster: give one of them")
        if log is not None and values.get("from_dir") is not None:
            raise UsageError("--log names a log and --from an export: give one of them")
        paths = {name: at_home(value) for name, value in values.items() if isinstance(value, Path)}
        with _settings_in(config, log):
            return function(**{**values, **paths})

    added = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=option)
        for name, option in options.items()
    ]
    verb.__signature__ = signature.replace(parameters=[*signature.parameters.values(), *added])  # type: ignore[attr-defined]
    verb.__annotations__ = {**function.__annotations__, **options}
    return verb


def _finish(verb: typer.Typer) -> None:
    for command in verb.registered_commands:
        assert command.callback is not None
        command.callback = _as_every_verb(command.callback)
        command.help = unwrapped(inspect.getdoc(command.callback) or "")
    for group in verb.registered_groups:
        assert group.typer_instance is not None
        _finish(group.typer_instance)


def _without_types_of_flags(command: Any) -> Any:
    """Typer would print `<bool>` after each flag in the help, as if the flag took a value."""
    for parameter in command.get_params(typer.Context(command)):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for inner in getattr(command, "commands", {}).values():
        _without_types_of_flags(inner)
    return command


def unwrapped(text: str) -> str:
    """The text with one line for each paragraph and list item. The terminal then breaks the lines."""
    return re.sub(r"(?<!\n)\n(?!\n|- ) *", " ", text)


class _Verbs(TyperGroup):
    """Imports a subcommand's module when the subcommand is used. So `run` does not import the explorer or the demo.

    Newer releases of Typer contain their own click, so no type name fits all releases.
    """

    def get_help_option(self, ctx: Any) -> Any:
        option = super().get_help_option(ctx)
        if option is not None:
            option.metavar = ""  # as in _without_types_of_flags
        return option

    def list_commands(self, ctx: Any) -> list[str]:
        return list(VERBS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in VERBS:
            return None
        verb = typer.Typer()
        import_module(f"epochfence.cli.{cmd_name}").register(verb)
        _finish(verb)
        command = _without_types_of_flags(get_group(verb).commands[cmd_name])
        command.rich_help_panel = VERBS[cmd_name]
        return command


app = typer.Typer(
    name="epochfence",
    cls=_Verbs,
    help="A fence in front of every tool call that has a durable effect. `epochfence demo` shows it at work.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"epochfence {__version__} (hot path {hot_path()})")
        raise typer.Exit()


@app.callback()
def _root(
    context: typer.Context,
    config: ConfigFile = None,
    version: bool = typer.Option(
        False, "--version", metavar="", callback=_version, is_eager=True, help="Print the version."
    ),
) -> None:
    context.with_resource(_settings_in(config))
    # This runs after the import of the subcommand's module, and before its function. See main().
    _leave_to_the_end()
    gc.enable()


@cache  # once in a process, because a program may call main() often
def _leave_to_the_end() -> None:
    gc.freeze()


def main() -> None:
    """Run a subcommand. A user's mistake or a fault of the cluster gives one line on stderr and an exit code."""
    connect()
    # Imported modules stay in memory until the end. Searching them for garbage would take a quarter of the time of a
    # short subcommand.
    gc.disable()
    code: Any = 0
    failure: EpochfenceError | None = None
    try:
        app()
    except SystemExit as ended:
        code = ended.code
    except EpochfenceError as error:
        failure = error
    finally:
        gc.enable()
    failure = failure or finished()
    if failure is not None:
        code = code or failure.exit_code
        if not isinstance(failure, ReaderLeftError):
            # The message may quote a user's or a sender's text, so control characters are escaped.
            print(f"epochfence: {printable(str(failure))}", file=sys.stderr)
    sys.exit(code)
